"""Helpers that write and inspect inbox files."""

import os
from pathlib import Path

from batchq.core.formats.states import State
from batchq.spool import SpoolStore
from tests.support.spools import Q

HOUR_MS = 3_600_000


def put_file(path: Path, name: str, data: bytes | str) -> None:
    """Write a file to the inbox as a shell script would, with cp and then mv."""
    temporary = path / "inbox" / "tmp" / "x"
    temporary.write_bytes(data.encode() if isinstance(data, str) else data)
    temporary.rename(path / "inbox" / "new" / name)


def job_ids(store: SpoolStore, queue: str = Q, state: State = State.PENDING) -> list[str]:
    return [job.id for job in store.jobs(queue, state, limit=10_000).jobs]


def rejection_reasons(path: Path) -> dict[str, str]:
    """Return the reason for each rejected file, by the file's original name."""
    bad = path / "inbox" / "bad"
    return {
        name.split("-", 1)[1]: (bad / f"{name}.why").read_text()
        for name in os.listdir(bad)
        if not name.endswith(".why")
    }


def leftovers(path: Path) -> list[str]:
    return [str(p) for part in ("tmp", "new", "work") for p in (path / "inbox" / part).iterdir()]
