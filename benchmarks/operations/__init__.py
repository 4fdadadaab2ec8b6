"""Benchmarks of what it costs to run pools, and of their recovery."""
