"""What is remembered about an import, so that any host can continue it."""
