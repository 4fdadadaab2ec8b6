"""Keep Django's connections out of forked workers."""

from __future__ import annotations

import sys


def close_connections() -> None:
    """Close database connections, their pools, and cache connections. Django reopens them on demand."""
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured:
        return
    if db := sys.modules.get("django.db"):
        db.connections.close_all()
        for alias, database in conf.settings.DATABASES.items():
            if database.get("OPTIONS", {}).get("pool") and hasattr(db.connections[alias], "close_pool"):
                db.connections[alias].close_pool()
    if cache := sys.modules.get("django.core.cache"):
        cache.close_caches()
