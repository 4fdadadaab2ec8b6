"""The command line, environment and directory with which a pool was started, and which a reload uses again."""

import json
import os
import sys
from collections.abc import Iterable
from typing import NamedTuple

import psutil

from batchq.core.settings import config

_LAUNCHER = "LAUNCHER"
#: On macOS, Python itself removes this variable.
_REMOVED_BY_PYTHON = {"__PYVENV_LAUNCHER__"}


class Origin(NamedTuple):
    """How this process was started."""

    argv: list[str]
    environ: dict[str, str]
    #: With symbolic links unresolved, so that a reload follows a link to a new deployment.
    folder: str
    real_folder: str


def origin() -> Origin:
    """Call this before any of the app's code runs, unless the environment has the result of `describe_launcher`."""
    launcher = json.loads(config.pop_internal_variable(_LAUNCHER) or "{}")
    restored = config.environment() | launcher.get("restore", {})
    environ = {name: value for name, value in restored.items() if value is not None}
    arguments = launcher.get("arguments", sys.orig_argv[1:])
    return Origin([sys.executable, *arguments], environ, config.working_folder(), os.getcwd())


def describe_launcher(changed_names: Iterable[str]) -> dict[str, str]:
    """Return a variable that makes a reload run this program again, without the variables that it has added.

    A launcher, such as manage.py, loads the project before `start` runs, and may have copied a .env file into the
    environment. `changed_names` are the variables that the caller is about to set.
    """
    restore = {name: os.environ.get(name) for name in changed_names}
    restore |= dict.fromkeys(_added_variables())
    return {config.own(_LAUNCHER): json.dumps({"arguments": sys.orig_argv[1:], "restore": restore})}


def _added_variables() -> set[str]:
    """Return the variables that this process has added, or none if running it again may not bring them back."""
    try:
        initial = psutil.Process().environ().keys() - _REMOVED_BY_PYTHON
    except psutil.Error:
        return set()
    if not initial:
        # A process title has overwritten the kernel's copy.
        return set()
    if not initial <= os.environ.keys():
        # A removed variable may have been their source, such as a token that is valid only once.
        return set()
    return os.environ.keys() - initial
