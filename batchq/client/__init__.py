"""The producer side: how jobs get from an application into a store."""
