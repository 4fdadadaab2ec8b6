"""Benchmarks of imports, tables and feeds."""
