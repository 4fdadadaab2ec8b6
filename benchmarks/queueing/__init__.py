"""Benchmarks of enqueueing and running jobs."""
