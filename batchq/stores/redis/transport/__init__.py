"""Connections to Redis: URLs, credentials, pooling, Sentinel and Cluster routing, and retries."""
