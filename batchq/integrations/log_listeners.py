"""Gives each forked process its own thread for a logging `QueueListener` whose queue it cannot share."""

import logging
import os
import queue
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from batchq.system.threads import listener_of

#: The longest that a fork waits for a handler to finish a record.
WRITE_S = 1.0

#: The listeners that ran in an ancestor of this process, and that it has not started yet.
_inherited: list[Any] = []


def running() -> list[Any]:
    return list(filter(None, map(listener_of, threading.enumerate())))


@contextmanager
def around_fork() -> Iterator[None]:
    """Fork between two records, because the child would inherit the lock of a file that is being written."""
    pid = os.getpid()
    listeners = [one for one in running() if isinstance(one.queue, queue.Queue | queue.SimpleQueue)]
    locks = [getattr(handler, "lock", None) for listener in listeners for handler in listener.handlers]
    held = [lock for lock in locks if lock is not None and lock.acquire(timeout=WRITE_S)]
    try:
        yield
    finally:
        if os.getpid() == pid:
            for lock in held:
                lock.release()
        else:
            # The logging module has reset the locks.
            _inherited.extend(listeners)


def empty_queues(handlers: Iterable[logging.Handler]) -> None:
    """Call in the child. The parent writes the waiting records, and its thread may have held a queue's lock."""
    for listener in _inherited:
        listener._thread = None
        if isinstance(old := listener.queue, queue.Queue):
            queue.Queue.__init__(old, old.maxsize)
            continue
        # A SimpleQueue cannot be reset.
        new: queue.SimpleQueue[object] = queue.SimpleQueue()
        for user in (*_inherited, *handlers):
            if vars(user).get("queue") is old:
                vars(user)["queue"] = new


def start() -> None:
    """Start the inherited listeners. A worker calls this after its start hooks, which may have started their own."""
    while _inherited:
        listener = _inherited.pop()
        if not any(other.queue is listener.queue for other in running()):
            listener.start()
