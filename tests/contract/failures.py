"""Helpers that fail a job with a traceback, and read the stored errors."""

from __future__ import annotations

import pytest

from batchq.core.states import ResultCode
from batchq.core.store import Store
from batchq.job import Claim, Retried, pack_error
from tests.support.operations import Q
from tests.support.servers import FLAVOURS
from tests.support.stores import Backend


def a_trace(way: int = 0, frames: int = 12) -> str:
    """As long as they are where a handler calls a library."""
    lines = (
        f'  File "/srv/app/lib/part_{n}.py", line {way * 100 + n}, in step\n    return self.next("{way}", *args)\n'
        for n in range(frames)
    )
    return "Traceback (most recent call last):\n" + "".join(lines)


def an_error_of(way: int, text: str, *, attempt: int = 1) -> bytes:
    return pack_error(
        "OSError",
        text,
        attempt=attempt,
        at_ms=1_767_225_600_500,
        worker="web-1.1.1.x",
        trace=f"{a_trace(way)}OSError: {text}\n",
    )


def fail(store: Store, claims: list[Claim], errors: list[bytes], *, delay_ms: int = 10_000, most: int = 5) -> None:
    outcomes = [Retried(claim, delay_ms, most, error) for claim, error in zip(claims, errors, strict=True)]
    assert set(store.acknowledge(Q, "w1", outcomes)) <= {ResultCode.OK, ResultCode.DEAD}


def stored(backend: Backend, store: Store, name: str) -> dict[bytes, bytes]:
    if backend.kind not in FLAVOURS:
        pytest.skip("a spool keeps them on disk, each beside its job")
    client = backend._servers.get(backend.kind).client
    return dict(client.hgetall(f"{backend.opened[store]}:{{{Q}}}:{name}"))
