"""Refuses a system that cannot run batchq. Import this before anything that only POSIX has.

`import batchq` itself must work everywhere, because pytest loads the plugin in every project.
"""

import os

from batchq.errors import ConfigError


class _UnsupportedSystem(ConfigError, ModuleNotFoundError):
    """Commands print a ConfigError plainly, and programs that treat batchq as optional catch the other class."""


if not hasattr(os, "fork"):
    raise _UnsupportedSystem(
        "batchq needs Linux or macOS, even to enqueue jobs. On Windows, run your program in WSL or a Linux container."
    )
