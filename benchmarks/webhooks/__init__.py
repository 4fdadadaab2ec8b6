"""Benchmarks of sending and receiving webhooks."""
