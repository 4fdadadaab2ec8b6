"""The web dashboard. Needs the `dashboard` extra."""

from batchq.dashboard.security import basic_auth, local_only
from batchq.dashboard.web import Dashboard

__all__ = ["Dashboard", "basic_auth", "local_only"]
