"""Resuming an interrupted import enqueues each row exactly once."""

import gzip
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq import App
from batchq.core.formats.states import State
from batchq.features.imports.convert.build import Placed
from batchq.features.imports.readers.rows import Row, UnreadableRow
from batchq.features.imports.send.run import ChunkSender, RowCounts, Stopped, run
from batchq.job import NewJob, new_id, pack_row
from tests.compat.deployment import V0_1, Deployment, has_commit
from tests.support.imports import ImportFolder, on
from tests.support.servers import Server, flavours

#: Runs the command line and kills it at the Nth of the points before and after each write of a chunk or of the state.
KILL_SCRIPT = """
import itertools, os, sys
from batchq.cli import main
try:
    from batchq.features.imports.stored import state
    from batchq.features.imports.send.run import ChunkSender
except ModuleNotFoundError:  # Version 0.1.0
    from batchq.importing import lane as state
    from batchq.importing.run import Sender as ChunkSender

state.WRITE_S = float("inf")
points = itertools.count()

def point():
    if next(points) == int(sys.argv[1]):
        os.kill(os.getpid(), 9)

def between_points(function):
    return lambda *args, **kwargs: (point(), function(*args, **kwargs), point())[1]

ChunkSender.send, os.rename = between_points(ChunkSender.send), between_points(os.rename)
main(sys.argv[2:])
"""


def write_numbered_rows(place, count):
    return place.write("rows.csv", "n\n" + "".join(f"{n}\n" for n in range(count))), "--job", "echo"


def enqueued_numbers(place):
    return [int(job.kwargs["n"]) for job in place.jobs()]


@pytest.mark.process
@pytest.mark.parametrize(
    "points", [(1, 2, 3, 6), *(pytest.param(range(first, 40, 5), marks=pytest.mark.slow) for first in range(5))]
)
def test_killed_import_enqueues_each_row_once(place, points):
    """The jobs are removed after each kill, so only the idempotency keys can prevent duplicates."""
    count = 240 * (points[-1] + 4)
    args, seen = write_numbered_rows(place, count), []
    for point in points:
        command = [sys.executable, "-c", KILL_SCRIPT, str(point), "import", "--no-check", *args]
        assert subprocess.run(command, cwd=place.folder, env=place.env()).returncode == -signal.SIGKILL
        seen += enqueued_numbers(place)
        if ids := [job.id for job in place.jobs()]:
            assert place.store.purge("default", State.PENDING, ids) == len(ids)
    done = place.imported(*args)
    assert 0 < done["earlier"] < done["rows"] == count
    assert seen + enqueued_numbers(place) == list(range(count))


@pytest.mark.gate
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_reports_accurate_counts_and_how_to_resume(place, number):
    args = write_numbered_rows(place, 1000)
    with on("moved", lambda: signal.raise_signal(number)):
        first = place.imported(*args)
    assert (first["code"], first["end"], first["enqueued"]) == (130, "interrupted", 480)
    assert "run the same command to resume" in first["err"]
    assert place.imported(*args)["earlier"] == 480
    assert enqueued_numbers(place) == list(range(1000))


@pytest.mark.process
@pytest.mark.skipif(not has_commit(V0_1), reason=f"needs git and a history that contains commit {V0_1}")
def test_import_interrupted_in_0_1_resumes_with_the_parsing_rules_of_0_1(spool):
    """The current rules accept other rows of the first chunk, which would shift every chunk boundary."""
    deployment = Deployment(spool.folder)
    deployment.install_commit(V0_1)
    rows = b"".join(b"%d,x\n" % n for n in range(1000))
    spool.write("messy.csv", b"n,s\n3.0,x\n4,Zo\xeb\n,\n" + rows)
    spool.write("clean.csv", b"n,s\n" + rows)
    values = [{"n": n} for n in range(1000)]
    envelopes = [{"metadata": {"a": 1}}, *({"kwargs": value} for value in values)]
    spool.write("envelopes.jsonl", "\n".join(map(json.dumps, envelopes)))
    spool.write("decorated.jsonl", "\n".join(map(json.dumps, [{"other": 1}, *values])))
    spool.write(
        "decorated.py",
        "import batchq, functools\napp = batchq.App()\ndef echo(n): ...\n"
        "app.job(name='echo')(functools.wraps(echo)(lambda *args, **kwargs: None))\n",
    )
    for file, *options in (
        ("messy.csv", "--types", "n:int"),
        ("clean.csv", "--types", "n:int"),
        ("envelopes.jsonl", "--envelope"),
        ("decorated.jsonl", "--app", "decorated:app"),
    ):
        name = Path(file).stem
        args = (file, "--job", "echo", "-q", name, *options)
        command = [sys.executable, "-c", KILL_SCRIPT, "3", "import", *args]
        subprocess.run(command, cwd=spool.folder, env=spool.env(PYTHONPATH=str(deployment.site)))
        # A clean file keeps its idempotency keys, so it resumes even without the state file.
        state = ("--state-dir", "new") if name == "clean" else ()
        assert [spool.imported(*args, *state)["earlier"] for _ in range(2)] == [480, 1000]
        assert [job.kwargs["n"] for job in spool.jobs(name)] == list(range(1000))
    assert (
        spool.imported("messy.csv", "--job", "echo", "--types", "n:int", "--restart", "--encoding", "cp1252")[
            "enqueued"
        ]
        == 1002
    )


class NullObserver:
    """An import observer that ignores every event."""

    def rejected(self, bad: UnreadableRow) -> None: ...
    def sending(self, queues: list[str]) -> None: ...
    def stored(self, queue, *, is_new): ...

    def moved(self) -> None: ...
    def waiting(self, error: Exception, patience_s: float) -> None: ...
    def remember(self, row: Row, *, is_rejected: bool) -> None: ...


@pytest.mark.parametrize("end", [KeyboardInterrupt(), Stopped()])
def test_chunk_in_flight_is_counted_when_the_import_stops(place: ImportFolder, end: BaseException) -> None:
    """The next chunk is built while the previous one is sent, so the import can stop during a send."""

    def rows() -> Iterator[Row | UnreadableRow]:
        for n in range(1, 1200):
            # In the third chunk.
            if n == 1000 and isinstance(end, Stopped):
                yield UnreadableRow(n, "no row", [])
            elif n == 1000:
                raise end
            yield Row(n, [n], [])

    def build(value: list[int]) -> Placed:
        return "default", NewJob(new_id(), pack_row("load", value))

    counts = RowCounts()
    with App(url=place.url, prefix=place.prefix, fallback=False) as app, pytest.raises(type(end)):
        run(
            rows(),
            build,
            ChunkSender(app.producer, "stream-id", counts, NullObserver(), 60, lambda queue: 0),
            strict=True,
        )
    assert counts.enqueued == place.store.stats("default").totals["enqueued"] == 960


def stop_after_first_chunk(place: ImportFolder, name: str = "rows.csv", *more: str) -> None:
    """Start a strict import of 1,001 rows that stops at an invalid row after the first chunk."""
    place.write(name, "n\n" + "".join(f"{n}\n" for n in range(500)) + "x\n" + "".join(f"{n}\n" for n in range(500)))
    done = place.imported(name, "--job", "echo", "--strict", "--types", "n:int", *more)
    assert (done["end"], done["enqueued"], done["code"]) == ("strict", 480, 1)


@pytest.mark.gate
def test_file_changed_after_an_interruption_is_refused_without_restart(place: ImportFolder) -> None:
    stop_after_first_chunk(place)
    path = place.folder / "rows.csv"
    path.write_text(path.read_text().replace("x\n", "7\n"))
    args = ("rows.csv", "--job", "echo", "--types", "n:int")
    place.run("import", *args).refused(2, "interrupted", "the file has changed", "--restart")
    assert len(place.jobs()) == 480
    done = place.imported(*args, "--restart")
    assert (done["enqueued"], done["earlier"], done["code"]) == (1001, 0, 0)
    assert place.imported(*args)["earlier"] == 1001
    assert place.imported(*args, "--restart")["enqueued"] == 1001


def test_following_the_advice_for_a_truncated_file_imports_each_row_once(spool: ImportFolder) -> None:
    rows = [f'{{"n": {n}}}\n' for n in range(1000)]
    whole = gzip.compress("".join(rows).encode())
    args = (spool.write("rows.ndjson.gz", whole[: len(whole) // 2]), "--job", "echo")
    ran = spool.run("import", *args)
    count = len(spool.jobs())
    assert 0 < count < len(rows)
    assert f"The first {count} rows were read. Import the rest from a separate file." in ran.err
    spool.write("rows.ndjson.gz", whole)
    spool.run("import", *args).refused(2, "the file has changed", "separate file")
    spool.imported(spool.write("rest.ndjson", "".join(rows[count:])), "--job", "echo")
    assert sorted(job.kwargs["n"] for job in spool.jobs()) == list(range(1000))


@pytest.mark.gate
def test_change_in_the_middle_of_a_large_file_is_detected(spool: ImportFolder) -> None:
    """The size and both ends of the file stay the same."""
    header, rows = "n\n", [f"{n:<300}\n" for n in range(2000)]
    path = spool.folder / "large.csv"

    def write(changed: str) -> None:
        path.write_text(header + "".join(rows[:1000]) + changed + "".join(rows[1000:]))

    write("x" * 15 + "\n")
    args = ("large.csv", "--job", "echo", "--types", "n:int", "--strict")
    assert spool.imported(*args)["end"] == "strict"
    write("7" * 15 + "\n")
    spool.run("import", *args).refused(2, "interrupted", "the file has changed", "--restart")
    assert spool.imported(*args, "--restart")["end"] == "done"
    write("8" * 15 + "\n")
    assert spool.imported(*args)["enqueued"] == 2001


def test_resuming_with_changed_options_is_refused(spool: ImportFolder) -> None:
    """Other options would build different jobs from the same rows, with new idempotency keys."""
    stop_after_first_chunk(spool)
    done = spool.run("import", "rows.csv", "--job", "echo", "--priority", "5", "--types", "n:int")
    done.refused(2, "priority", "--restart")
    # A different handler makes it a separate import.
    assert spool.imported("rows.csv", "--job", "other")["enqueued"] == 1001


def test_second_run_enqueues_nothing_even_after_the_jobs_are_gone(place: ImportFolder) -> None:
    name = place.write("rows.csv", "n\n" + "1\n" * 700)
    assert place.imported(name, "--job", "echo")["enqueued"] == 700
    ids = [job.id for job in place.jobs()]
    assert place.store.purge("default", State.PENDING, ids) == 700
    done = place.imported(name, "--job", "echo")
    assert (done["enqueued"], done["earlier"], done["code"]) == (0, 700, 0)
    assert "was imported before" in done["err"]
    assert place.jobs() == []


def test_named_import_resumes_after_the_file_is_moved(spool: ImportFolder) -> None:
    stop_after_first_chunk(spool, "rows.csv", "--name", "orders")
    (spool.folder / "rows.csv").rename(spool.folder / "moved.csv")
    done = spool.imported("moved.csv", "--job", "echo", "--types", "n:int", "--name", "orders")
    assert (done["earlier"], done["enqueued"], done["rejected"]) == (480, 520, 1)


def test_second_concurrent_importer_of_a_file_is_refused(spool: ImportFolder) -> None:
    args, second = write_numbered_rows(spool, 500), []
    with on("moved", lambda: second.append(spool.run("import", *args))):
        spool.imported(*args)
    second[0].refused(2, "another process")
    assert enqueued_numbers(spool) == list(range(500))


def test_import_older_than_mark_ttl_is_refused(spool: ImportFolder) -> None:
    """Its idempotency keys may have expired, whether or not it had finished."""
    stop_after_first_chunk(spool)
    backdate_state_files(spool, 8 * 86_400_000)
    args = ("rows.csv", "--job", "echo", "--types", "n:int")
    spool.run("import", *args).refused(2, "idempotency_ttl", "--restart")
    done = spool.write("done.csv", "n\n1\n")
    spool.imported(done, "--job", "echo")
    backdate_state_files(spool, 8 * 86_400_000)
    spool.run("import", done, "--job", "echo").refused(2, "idempotency_ttl", "--restart")


def backdate_state_files(place: ImportFolder, ms: int) -> None:
    spool = place.url.removeprefix("spool:") if place.url.startswith("spool:") else str(place.folder / "fallback")
    for path in Path(f"{spool}.imports").glob("*.json"):
        state = json.loads(path.read_bytes())
        state["updated_ms"] -= ms
        path.write_text(json.dumps(state))


def test_unwritable_state_directory_is_refused_before_the_first_row(spool: ImportFolder) -> None:
    name = spool.write("rows.csv", "n\n1\n")
    spool.write("file", "")
    spool.run("import", name, "--job", "echo", "--state-dir", "file/below").refused(2, "--state-dir", "Not a directory")
    assert spool.store.queues() == []


@pytest.mark.process
def test_store_outage_ends_or_pauses_the_import(spool, monkeypatch):
    server = Server(flavours()[0], "--appendonly", "yes", "--appendfsync", "always")
    args = (*write_numbered_rows(spool, 1500), "--url", server.url)

    def kill():
        server.kill()
        # Calls have a short time limit only while the server is down.
        monkeypatch.setattr("batchq.stores.redis.transport.connect.Links.call_s", 0.1)

    def start():
        monkeypatch.undo()
        server.start()

    try:
        with on("moved", kill):
            first = spool.imported(*args, "--retry-for", "0s")
        assert (first["code"], first["end"]) == (4, "failed")
        assert "run the same command to resume" in first["err"]
        start()
        with on("moved", kill), on("waiting", start):
            done = spool.imported(*args, "--retry-for", "1h")
        assert (done["code"], done["earlier"], done["enqueued"]) == (0, 480, 1020)
        with App(url=server.url, prefix=spool.prefix, fallback=False) as app:
            assert [int(job.kwargs["n"]) for job in app.jobs()] == list(range(1500))
    finally:
        server.stop()
