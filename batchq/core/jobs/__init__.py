"""Builds a new job, describes one attempt of it, and runs the middleware around both."""
