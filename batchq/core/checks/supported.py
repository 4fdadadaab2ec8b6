"""Refuses a system that cannot run `batchq.celery`, whose modules need POSIX as soon as they are imported."""

import os

from batchq.errors import ConfigError


class _UnsupportedSystem(ConfigError, ModuleNotFoundError):
    """Commands print a ConfigError plainly, and programs that treat batchq as optional catch the other class."""


if not hasattr(os, "fork"):
    raise _UnsupportedSystem(
        "batchq.celery is not available on Windows. Run your program in WSL or a Linux container, "
        'or set broker_transport to "memory" for tests.'
    )
