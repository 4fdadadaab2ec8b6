"""Exactly once over interruptions: kills at any moment, Ctrl-C, changed files, changed options, second importers."""

from __future__ import annotations

import gzip
import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq import App
from batchq.core.states import State
from batchq.features.imports.build import Placed
from batchq.features.imports.readers.rows import Bad, Row
from batchq.features.imports.run import ChunkSender, RowCounts, Stopped, run
from batchq.job import NewJob, new_id, pack_row
from tests.compat.deployment import V0_1, Deployment, has_commit
from tests.support.imports import ImportFolder, on
from tests.support.servers import Server, flavours

#: Runs the command line and kills it at the Nth of the points before and after each write of a chunk or of the state.
KILLED = """
import itertools, os, sys
from batchq.cli import main
from batchq.features.imports import lane
from batchq.features.imports.run import ChunkSender

lane.WRITE_S = float("inf")
points = itertools.count()

def point():
    if next(points) == int(sys.argv[1]):
        os.kill(os.getpid(), 9)

def between_points(function):
    return lambda *args, **kwargs: (point(), function(*args, **kwargs), point())[1]

ChunkSender.send, os.rename = between_points(ChunkSender.send), between_points(os.rename)
main(sys.argv[2:])
"""


def numbered(place, count):
    return place.write("rows.csv", "n\n" + "".join(f"{n}\n" for n in range(count))), "--job", "echo"


def numbers(place):
    return [int(job.kwargs["n"]) for job in place.jobs()]


@pytest.mark.process
@pytest.mark.parametrize("points", [(1, 2, 3, 6), pytest.param(range(40), marks=pytest.mark.slow)])
def test_killed_import_enqueues_each_row_once(place, points):
    """The jobs are removed after each kill, so only the idempotency keys can prevent duplicates."""
    count = 240 * (points[-1] + 4)
    args, seen = numbered(place, count), []
    for point in points:
        command = [sys.executable, "-c", KILLED, str(point), "import", *args]
        assert subprocess.run(command, cwd=place.folder, env=place.env()).returncode == -signal.SIGKILL
        seen += numbers(place)
        if ids := [job.id for job in place.jobs()]:
            assert place.store.purge("default", State.PENDING, ids) == len(ids)
    done = place.imported(*args)
    assert 0 < done["earlier"] < done["rows"] == count
    assert seen + numbers(place) == list(range(count))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_reports_true_counts_and_how_to_resume(place, number):
    args = numbered(place, 1000)
    with on("moved", lambda: signal.raise_signal(number)):
        first = place.imported(*args)
    assert (first["code"], first["end"], first["enqueued"]) == (130, "interrupted", 480)
    assert "run the same command to resume" in first["err"]
    assert place.imported(*args)["earlier"] == 480
    assert numbers(place) == list(range(1000))


@pytest.mark.process
@pytest.mark.skipif(not has_commit(V0_1), reason=f"needs git and a history that contains commit {V0_1}")
def test_import_interrupted_in_the_release_resumes_with_its_rules(spool):
    """Today's rules accept other rows of the first chunk, which would shift every chunk boundary."""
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
        command = [sys.executable, "-c", KILLED, "3", "import", *args]
        subprocess.run(command, cwd=spool.folder, env=spool.env(PYTHONPATH=str(deployment.site)))
        # A clean file keeps its idempotency keys, so it resumes even without the state file.
        state = ("--state-dir", "new") if name == "clean" else ()
        assert [spool.imported(*args, *state)["earlier"] for _ in range(2)] == [480, 1000]
        assert [job.kwargs["n"] for job in spool.jobs(name)] == list(range(1000))
    assert spool.imported("messy.csv", "--job", "echo", "--types", "n:int", "--restart")["enqueued"] == 1002


class Unheard:
    """An observer of an import that nobody watches."""

    def rejected(self, bad: Bad) -> None: ...
    def sending(self, queues: list[str]) -> None: ...
    def moved(self) -> None: ...


@pytest.mark.parametrize("end", [KeyboardInterrupt(), Stopped()])
def test_chunk_that_is_on_its_way_is_in_the_sums(place: ImportFolder, end: BaseException) -> None:
    """The next one is made meanwhile: whatever ends that, the sums are those of the store."""

    def rows() -> Iterator[Row | Bad]:
        for n in range(1, 1200):
            # In the third chunk.
            if n == 1000 and isinstance(end, Stopped):
                yield Bad(n, "no row", [])
            elif n == 1000:
                raise end
            yield Row(n, [n], [])

    def build(value: list[int]) -> Placed:
        return "default", NewJob(new_id(), pack_row("load", value))

    counts = RowCounts()
    with App(url=place.url, prefix=place.prefix, fallback=False, enqueue_timeout=30) as app, pytest.raises(type(end)):
        run(rows(), build, ChunkSender(app.producer, "a-lane", counts, Unheard(), 60, lambda queue: 0), strict=True)
    assert counts.enqueued == place.store.stats("default").totals["enqueued"] == 960


def interrupted(place: ImportFolder, name: str = "rows.csv", *more: str) -> None:
    """Leaves the import of a file of 1,000 rows behind its first chunk: the header's column may be an int once."""
    place.write(name, "n\n" + "".join(f"{n}\n" for n in range(500)) + "x\n" + "".join(f"{n}\n" for n in range(500)))
    done = place.imported(name, "--job", "echo", "--strict", "--types", "n:int", *more)
    assert (done["end"], done["enqueued"], done["code"]) == ("strict", 480, 1)


def test_a_changed_file_is_refused(place: ImportFolder) -> None:
    """After an interruption nobody could tell its rows apart; --restart is the way to have them all again."""
    interrupted(place)
    path = place.folder / "rows.csv"
    path.write_text(path.read_text().replace("x\n", "7\n"))
    args = ("rows.csv", "--job", "echo", "--types", "n:int")
    place.run("import", *args).refused(2, "interrupted", "the file has changed", "--restart")
    assert len(place.jobs()) == 480
    done = place.imported(*args, "--restart")
    assert (done["enqueued"], done["earlier"], done["code"]) == (1001, 0, 0)
    assert place.imported(*args)["earlier"] == 1001
    assert place.imported(*args, "--restart")["enqueued"] == 1001


def test_the_advice_for_a_truncated_file_imports_each_row_once(spool: ImportFolder) -> None:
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


def test_a_change_anywhere_in_a_file_is_seen(spool: ImportFolder) -> None:
    """Also in the middle of a large one, whose size and both ends are what they were."""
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


def test_changed_options_are_refused(spool: ImportFolder) -> None:
    """They would make other jobs of the same rows, and a lane of their own."""
    interrupted(spool)
    done = spool.run("import", "rows.csv", "--job", "echo", "--priority", "5", "--types", "n:int")
    done.refused(2, "priority", "--restart")
    # Another handler, or another queue under another name, is another import.
    assert spool.imported("rows.csv", "--job", "other")["enqueued"] == 1001


def test_a_second_run_adds_nothing_and_says_so(place: ImportFolder) -> None:
    """Also when the rows are worked off: the marks know."""
    name = place.write("rows.csv", "n\n" + "1\n" * 700)
    assert place.imported(name, "--job", "echo")["enqueued"] == 700
    ids = [job.id for job in place.jobs()]
    assert place.store.purge("default", State.PENDING, ids) == 700
    done = place.imported(name, "--job", "echo")
    assert (done["enqueued"], done["earlier"], done["code"]) == (0, 700, 0)
    assert "was imported before" in done["err"]
    assert place.jobs() == []


def test_new_data_under_an_old_name_is_new(spool: ImportFolder) -> None:
    """After an import that went well; one that rejected rows may have been mended in spool, so that is asked."""
    name = spool.write("daily.csv", "n\n1\n2\n")
    spool.imported(name, "--job", "echo")
    spool.write("daily.csv", "n\n3\n4,4\n")
    assert spool.imported(name, "--job", "echo")["enqueued"] == 1
    spool.write("daily.csv", "n\n3\n4\n")
    spool.run("import", name, "--job", "echo").refused(2, "rejected 1 rows", "--restart")
    assert [job.kwargs["n"] for job in spool.jobs()] == ["1", "2", "3"]


def test_a_name_lets_the_file_move(spool: ImportFolder) -> None:
    """--name instead of the path: what is in is known at the new spool."""
    interrupted(spool, "rows.csv", "--name", "orders")
    (spool.folder / "rows.csv").rename(spool.folder / "moved.csv")
    done = spool.imported("moved.csv", "--job", "echo", "--types", "n:int", "--name", "orders")
    assert (done["earlier"], done["enqueued"], done["rejected"]) == (480, 520, 1)


def test_two_importers_of_one_file(spool: ImportFolder) -> None:
    args, second = numbered(spool, 500), []
    with on("moved", lambda: second.append(spool.run("import", *args))):
        spool.imported(*args)
    second[0].refused(2, "another process")
    assert numbers(spool) == list(range(500))


def test_marks_that_may_be_forgotten_are_not_trusted(spool: ImportFolder) -> None:
    """Longer ago than mark_ttl: refused, not guessed, whether it had come to its end or not."""
    interrupted(spool)
    _age(spool, 8 * 86_400_000)
    args = ("rows.csv", "--job", "echo", "--types", "n:int")
    spool.run("import", *args).refused(2, "mark_ttl", "--restart")
    done = spool.write("done.csv", "n\n1\n")
    spool.imported(done, "--job", "echo")
    _age(spool, 8 * 86_400_000)
    spool.run("import", done, "--job", "echo").refused(2, "mark_ttl", "--restart")


def _age(place: ImportFolder, ms: int) -> None:
    spool = place.url.removeprefix("spool:") if place.url.startswith("spool:") else str(place.folder / "fallback")
    for path in Path(f"{spool}.imports").glob("*.json"):
        state = json.loads(path.read_bytes())
        state["updated_ms"] -= ms
        path.write_text(json.dumps(state))


def test_a_place_that_can_not_be_written_is_said(spool: ImportFolder) -> None:
    """Before the first row: an import that could not go on is none."""
    name = spool.write("rows.csv", "n\n1\n")
    spool.write("file", "")
    spool.run("import", name, "--job", "echo", "--state-dir", "file/below").refused(2, "--state-dir", "Not a directory")
    assert spool.store.queues() == []


@pytest.mark.process
def test_store_outage_ends_or_pauses_the_import(spool, monkeypatch):
    server = Server(flavours()[0], "--appendonly", "yes", "--appendfsync", "always")
    args = (*numbered(spool, 1500), "--url", server.url)

    def kill():
        server.kill()
        # Calls have a short time limit only while the server is down.
        monkeypatch.setattr("batchq.stores.redis.transport.connect.Links.call_s", 0.1)

    def start():
        monkeypatch.undo()
        server.start()

    try:
        with on("moved", kill):
            first = spool.imported(*args, "--patience", "0s")
        assert (first["code"], first["end"]) == (4, "failed")
        assert "run the same command to resume" in first["err"]
        start()
        with on("moved", kill), on("waiting", start):
            done = spool.imported(*args, "--patience", "1h")
        assert (done["code"], done["earlier"], done["enqueued"]) == (0, 480, 1020)
        with App(url=server.url, prefix=spool.prefix, fallback=False, enqueue_timeout=30) as app:
            assert [int(job.kwargs["n"]) for job in app.jobs()] == list(range(1500))
    finally:
        server.stop()
