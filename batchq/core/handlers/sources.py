"""Places outside the store where an app's jobs can wait, such as another library's broker."""

from collections.abc import Collection, Iterable, Iterator
from typing import Protocol

from batchq.core.handlers.finding import Finding


class JobSource(Protocol):
    """Its methods get the queues that are known to be in use, and may block, so the master's loop calls none."""

    name: str
    #: Whether each pool runs `passes` in a child process.
    is_relayed: bool

    def examine(self, queues: Collection[str]) -> list[Finding]:
        """Describe the jobs that wait. The levels are "ok" and "warn". This raises nothing."""

    def passes(self, queues: Collection[str]) -> Iterator[bool]:
        """Move the jobs of these queues into the store, and yield after each short pass whether it found work.

        The process is asked to end between passes, but may be killed at any time.
        """


def examine_sources(sources: Iterable[JobSource], queues: Collection[str]) -> list[Finding]:
    return [finding for source in sources for finding in source.examine(queues)]


def source_warnings(sources: Iterable[JobSource], queues: Collection[str]) -> list[str]:
    return [f"{one.text}. {one.advice}" for one in examine_sources(sources, queues) if one.level != "ok"]
