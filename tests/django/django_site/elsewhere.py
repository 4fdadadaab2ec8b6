"""A task outside tasks.py, which a pool finds only through the IMPORTS setting."""

from .tasks import api


@api.task
def outside():
    return "found"
