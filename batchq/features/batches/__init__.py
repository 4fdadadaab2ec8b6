"""Batches of jobs that the store counts together, and `handler.map`. See docs/batches.md."""
