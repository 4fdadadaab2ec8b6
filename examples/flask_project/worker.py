"""The module that the pool imports. See README.md."""

from shop import create_app
from shop.jobs import app

__all__ = ["app"]

create_app()
