"""Fixtures for the warnings of imports."""

from tests.support.imports import spool

__all__ = ["spool"]
