"""Waits for conditions, with one deadline for all tests. It imports only the standard library."""

import time
from collections.abc import Callable, Iterator

#: A wait that takes longer than this is considered to hang.
DEADLINE_S = 60.0


def until[T](condition: Callable[[], T], what: str, within: float = DEADLINE_S) -> T:
    """Return the first true result of the condition. Raise AssertionError after `within` seconds."""
    deadline = time.monotonic() + within
    while True:
        # The clock is read first, so that the condition is checked again after a stall.
        is_late = time.monotonic() > deadline
        cpu_before = time.thread_time()
        answer = condition()
        if answer:
            return answer
        if is_late:
            raise AssertionError(f"not within {within:g} s: {what}; the last answer was {answer!r}")
        # Poll expensive conditions less often, to leave the CPU to the processes under test.
        time.sleep(min(0.1, 0.005 + 20 * (time.thread_time() - cpu_before)))


def turns_while(condition: Callable[[], object], what: str, limit: int = 1000) -> Iterator[int]:
    """Yield for each turn of a `while` loop. Raise AssertionError if the condition still holds after `limit` turns."""
    for turn in range(limit):
        if not condition():
            return
        yield turn
    assert not condition(), f"still true after {limit} turns: {what}"


def let_pass(seconds: float) -> None:
    """Sleep to pick an arbitrary moment, or to give a fault time to show. A longer sleep must also pass."""
    time.sleep(seconds)
