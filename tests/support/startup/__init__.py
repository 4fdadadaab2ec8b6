"""Code that runs when Python starts, in pytest and in the programs that tests start."""

import os

FOLDER = os.path.dirname(__file__)


def python_path(*folders):
    """Return a value for PYTHONPATH that has these folders, and keeps the tests' patient timeouts."""
    return os.pathsep.join(dict.fromkeys([FOLDER, *map(str, folders)]))
