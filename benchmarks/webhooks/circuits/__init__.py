"""The simulation behind breaker.py."""
