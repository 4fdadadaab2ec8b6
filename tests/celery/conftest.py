"""Fixtures for a Celery project."""

from tests.support.celery_site import live, site

__all__ = ["live", "site"]
