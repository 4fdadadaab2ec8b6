"""Durability in a power failure, simulated by copying the image of a mounted ext4 file system."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode
from batchq.job import Completed, NewJob, pack_row
from batchq.spool import SpoolStore, drop, inbox
from batchq.spool.disk.database import Durability
from batchq.spool.tools.check import Level, check
from tests.support.mounts import mounted
from tests.support.rig import freeze
from tests.support.spools import Q, check_counters, fork, ingest
from tests.support.waiting import until

MIB = 96


@contextmanager
def disk(folder: Path, image: Path) -> Iterator[Path]:
    """Mount the image as a journaled ext4. This does not model a disk that ignores cache flushes."""
    if shutil.which("mkfs.ext4") is None:
        pytest.skip("needs mkfs.ext4 to simulate a power failure")
    if not image.exists():
        with image.open("wb") as file:
            file.truncate(MIB << 20)
        subprocess.run(["mkfs.ext4", "-q", "-F", str(image)], check=True, capture_output=True)
    # A commit interval of 60 s keeps the journal's timer from saving anything.
    with mounted(folder, "-o", "loop,commit=60", str(image)) as mount_point:
        yield mount_point


class IdLog:
    """Append job ids to a file outside the disk that loses power."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def __call__(self, names: list[str]) -> None:
        os.write(self._fd, "".join(f"{name}\n" for name in names).encode())


def produce(spool: Path, logs: Path, name: str, durability: Durability) -> None:
    """Enqueue single jobs and batches, and write inbox files."""
    store = SpoolStore(spool, durability=durability)
    accepted = IdLog(logs / "accepted")
    for n in range(10**9):
        ids = [f"{name}-{n}-{m}" for m in range(1 + n % 3)]
        jobs = [NewJob(id, pack_row("x", [id])) for id in ids]
        if n % 5 == 4:
            drop(spool, [(Q, job) for job in jobs])
            IdLog(logs / "dropped")(ids)
        else:
            assert set(store.enqueue(Q, jobs).codes) == {ResultCode.OK}
            accepted(ids)


def consume(spool: Path, logs: Path, durability: Durability) -> None:
    """Ingest files, and claim and acknowledge jobs."""
    store = SpoolStore(spool, durability=durability)
    started, completed = IdLog(logs / "started"), IdLog(logs / "completed")
    store.register(Q, "w", 60_000)
    while True:
        ingest(store)
        claims = store.claim(Q, "w", 16, 0).claims
        started([claim.id for claim in claims])
        assert set(store.acknowledge(Q, "w", [Completed(claim) for claim in claims])) <= {ResultCode.OK}
        completed([claim.id for claim in claims])
        time.sleep(0.005)


def read_ids(path: Path) -> set[str]:
    return set(path.read_text().split()) if path.exists() else set()


@pytest.mark.process
@pytest.mark.parametrize("durability", ["power", "strict", "process"])
def test_power_failure_loses_no_more_than_the_durability_mode_allows(tmp_path: Path, durability: Durability) -> None:
    image, after = tmp_path / "image", tmp_path / "after"
    logs = tmp_path / "notes"
    logs.mkdir()
    with disk(tmp_path / "disk", image) as mount_point:
        spool = mount_point / "s"
        SpoolStore(spool).close()
        subprocess.run(["sync", "-f", str(mount_point)], check=True)
        children = [fork(lambda n=n: produce(spool, logs, f"p{n}", durability)) for n in range(2)]
        children.append(fork(lambda: consume(spool, logs, durability)))
        try:
            until(
                lambda: len(read_ids(logs / "completed")) > 150 and len(read_ids(logs / "dropped")) > 20,
                "enough jobs",
            )
            for pid in children:
                freeze(pid)
            # Record which calls had returned before the power failure.
            promised = {name: read_ids(logs / name) for name in ("accepted", "dropped", "started", "completed")}
            shutil.copyfile(image, after)
        finally:
            for pid in children:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
    with disk(tmp_path / "again", after) as mount_point:
        spool = mount_point / "s"
        found = [one for one in check(str(spool)) if one.level is not Level.NOTE]
        assert not found
        check_counters(spool)
        store = SpoolStore(spool)
        while inbox.census(spool).files:
            ingest(store)
        stored = {id for (id,) in store._database.query("SELECT id FROM job")}
        lost = (promised["accepted"] | promised["dropped"]) - stored - promised["started"]
        repeated = promised["completed"] & stored
        print(
            f"{durability}: { ({k: len(v) for k, v in promised.items()}) }, lost {len(lost)}, run again {len(repeated)}"
        )
        # Files are flushed in every mode.
        assert not lost & promised["dropped"]
        if durability != "process":
            assert not lost
        if durability == "strict":
            assert not repeated
        assert os.listdir(spool / "inbox" / "bad") == []
        store.close()
        check_counters(spool)
