"""The Redis store and its connections. No other part of batchq talks to a Redis server."""
