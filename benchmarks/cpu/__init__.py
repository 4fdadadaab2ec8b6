"""Benchmarks of CPU-heavy work."""
