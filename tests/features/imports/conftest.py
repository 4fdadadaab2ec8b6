"""Fixtures for imports."""

from tests.support.imports import place, read, spool

__all__ = ["place", "read", "spool"]
