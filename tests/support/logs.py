"""Restores the logging configuration that a test changes."""

import contextlib
import logging
from collections.abc import Iterator

import pytest

from batchq import log


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    logger = log.logger
    handlers, level, propagates = logger.handlers[:], logger.level, logger.propagate
    yield
    logger.handlers[:], logger.propagate = handlers, propagates
    # An assignment would keep the cached answers of `isEnabledFor`.
    logger.setLevel(level)


@contextlib.contextmanager
def bare_root() -> Iterator[logging.Logger]:
    """Remove the root logger's handlers for the block, as in a program that has not configured logging."""
    root = logging.getLogger()
    before = root.handlers[:], root.level
    root.handlers[:] = []
    yield root
    root.handlers[:] = before[0]
    root.setLevel(before[1])


def reasons(caplog, event):
    """Return the `why` of each captured event with this name."""
    events = [getattr(record, "batchq", {}) for record in caplog.records]
    return [keys.get("why") for keys in events if keys.get("event") == event]
