"""Helpers that fail a job with a traceback, and read the stored errors."""

import pytest

from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import Store
from batchq.job import Claim, Retried, pack_error
from tests.support.operations import Q
from tests.support.servers import FLAVOURS
from tests.support.stores import Backend


def make_traceback(variant: int = 0, frames: int = 12) -> str:
    """Return a traceback as long as that of a handler that calls a library."""
    lines = (
        f'  File "/srv/app/lib/part_{n}.py", line {variant * 100 + n}, in step\n'
        f'    return self.next("{variant}", *args)\n'
        for n in range(frames)
    )
    return "Traceback (most recent call last):\n" + "".join(lines)


def error_with_traceback(variant: int, text: str, *, attempt: int = 1) -> bytes:
    return pack_error(
        "OSError",
        text,
        attempt=attempt,
        at_ms=1_767_225_600_500,
        worker="web-1.1.1.x",
        trace=f"{make_traceback(variant)}OSError: {text}\n",
    )


def fail(
    store: Store, claims: list[Claim], errors: list[bytes], *, delay_ms: int = 10_000, max_attempts: int = 5
) -> None:
    outcomes = [Retried(claim, delay_ms, max_attempts, error) for claim, error in zip(claims, errors, strict=True)]
    assert set(store.acknowledge(Q, "w1", outcomes)) <= {ResultCode.OK, ResultCode.DEAD}


def redis_hash(backend: Backend, store: Store, name: str) -> dict[bytes, bytes]:
    if backend.kind not in FLAVOURS:
        pytest.skip("only Redis shares tracebacks and stores attempt metadata in hashes")
    client = backend._servers.get(backend.kind).client
    return dict(client.hgetall(f"{backend.opened[store]}:{{{Q}}}:{name}"))
