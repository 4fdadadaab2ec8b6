"""How rows become jobs, and how they are counted."""

import json
import os
import subprocess

import pytest

from batchq.core.formats.states import State
from tests.features.imports.helpers import APP
from tests.support.imports import ImportFolder
from tests.support.waiting import DEADLINE_S


def test_every_row_is_counted_as_enqueued_duplicate_or_rejected(place: ImportFolder) -> None:
    name = place.write("rows.csv", "id,n\na,1\nb,2\na,3\nno id,4\nc\nd,5\n")
    args = (name, "--job", "echo", "--id", "id")
    done = place.imported(*args)
    counted = {key: done[key] for key in ("rows", "enqueued", "duplicates", "rejected", "earlier", "code")}
    assert counted == {"rows": 6, "enqueued": 3, "duplicates": 1, "rejected": 2, "earlier": 0, "code": 1}
    assert [job.id for job in place.jobs()] == ["a", "b", "d"]
    assert place.jobs()[0].kwargs == {"id": "a", "n": "1"}
    rejects = [json.loads(line) for line in (place.folder / f"{name}.rejects.ndjson").read_bytes().splitlines()]
    assert [(reject["line"], reject["raw"]) for reject in rejects] == [(5, "no id,4"), (6, "c")]
    assert "job_id: 'no id' is not a valid id" in rejects[0]["reason"]
    text = place.run("import", *args, "--restart").ended(1, "line 5", "line 6", "--failed failed.xlsx")
    assert text.out == "rows.csv: 0 jobs enqueued + 4 duplicates + 2 rejected = 6 rows\n"


def test_job_options_apply_to_every_row(spool: ImportFolder) -> None:
    name = spool.write("rows.ndjson", '{"n":1}\n{"n":2}\n')
    before = spool.store.now_ms()
    spool.imported(name, "--job", "echo", "--priority", "7", "--max-attempts", "3", "-q", "mail", "--in", "1h")
    jobs = spool.jobs("mail", State.DELAYED)
    assert [(job.job, job.priority, job.max_attempts, job.kwargs) for job in jobs] == [
        ("echo", 7, 3, {"n": 1}),
        ("echo", 7, 3, {"n": 2}),
    ]
    assert before <= jobs[0].since_ms - 3_600_000 <= spool.store.now_ms() + 1


def test_strict_stops_at_the_first_rejected_row(place: ImportFolder) -> None:
    rows = "n\n" + "".join(f"{n}\n" for n in range(600)) + "1,2\n" + "7\n" * 600
    done = place.imported(place.write("rows.csv", rows), "--job", "echo", "--strict")
    assert (done["end"], done["code"], done["enqueued"], done["rejected"]) == ("strict", 1, 480, 1)
    assert "stopped at line 602" in done["err"]
    assert len(place.jobs()) == 480
    small = place.imported(place.write("small.csv", "n\n1\n1,2\n"), "--job", "echo", "--strict", "-q", "small")
    assert (small["enqueued"], place.jobs("small")) == (0, [])
    # Nothing was sent: the corrected file needs no --restart.
    place.write("small.csv", "n\n1\n2\n")
    assert place.imported("small.csv", "--job", "echo", "--strict", "-q", "small")["code"] == 0


def test_dry_run_reports_counts_and_changes_nothing(place: ImportFolder) -> None:
    name = place.take("broken_middle.ndjson")
    before = sorted(path.name for path in place.folder.iterdir())
    done = place.imported(name, "--job", "echo", "--dry-run")
    assert (done["enqueued"], done["rejected"], done["code"], done["dry_run"]) == (7, 3, 1, True)
    assert all(f"line {line}: " in done["err"] for line in (4, 7, 9))
    assert place.store.queues() == []
    assert sorted(path.name for path in place.folder.iterdir()) == before
    assert place.imported(name, "--job", "echo", "--dry-run", "--rejects", "r.ndjson")["rejects"] == "r.ndjson"


@pytest.mark.process
def test_closed_stdout_does_not_stop_the_import(spool: ImportFolder) -> None:
    """This happens with `batchq import ... | head`."""
    name = spool.write("rows.csv", "a\n1\n1,2\n")
    reading, writing = os.pipe()
    os.close(reading)
    for more in ((), ("--json", "--restart")):
        done = subprocess.run(
            spool.command("import", name, name, "--job", "echo", *more),
            stdout=writing,
            stderr=subprocess.PIPE,
            cwd=spool.folder,
            env=spool.env(),
            timeout=DEADLINE_S,
            check=False,
        )
        assert done.returncode == 1, done
        assert b"Traceback" not in done.stderr
    os.close(writing)
    assert len(spool.jobs()) == 3


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((), "--job is missing"),
        (("--job", "no name"), "not a valid handler name"),
        (("--job", "x", "-q", "no queue"), "not a valid queue name"),
        (("--envelope", "--id", "n"), "--id"),
        (("--envelope", "--args"), "--args"),
        (("--job", "x", "--new-ids"), "--new-ids"),
        (("--job", "x", "--id", "z"), "no column 'z'"),
        (("--job", "x", "--types", "z:int"), "no column 'z'"),
        (("--job", "x", "--types", "handler"), "--no-check does not use the app"),
        (("--job", "x", "--encoding", "klingon"), "Unknown encoding"),
        (("--job", "x", "--delimiter", "ab"), "one ASCII character"),
        (("--job", "x", "--columns", "a"), None),
        (("--job", "x", "--columns", "a,b", "--header"), "2 names for 1 columns"),
        (("--job", "x", "--format", "ndjson", "--quote", "none"), "does not apply to ndjson"),
        (("--job", "x", "--no-header", "--kwargs"), "no names"),
        (("--job", "x", "--envelope"), "requires JSON"),
        (("--job", "x", "--dry-run", "--wait"), "--wait"),
        (("--job", "x", "--in", "20000d"), "2039"),
        (("--job", "x", "--in", "5000d"), "2039"),
    ],
)
def test_invalid_options_are_refused_before_the_first_row(
    spool: ImportFolder, args: tuple[str, ...], message: str | None
) -> None:
    name = spool.write("rows.csv", "n\n1\n")
    done = spool.run("import", name, *args)
    if message is None:
        done.ended(0)
    else:
        done.refused(2, message)
        assert spool.store.queues() == []


@pytest.mark.process
def test_handler_signature_converts_and_checks_rows(spool: ImportFolder) -> None:
    spool.write("tasks.py", APP)
    name = spool.write("rows.csv", 'n,paid,price,tags,note\n007,yes,,"[""a""]",1\n8,no,2.5,[],\nx,no,1,[],\n')
    args = ("--job", "load", "--types", "handler", "--app", "tasks:app")
    done = spool.imported(name, *args)
    assert (done["enqueued"], done["rejected"]) == (2, 1)
    assert [job.kwargs for job in spool.jobs("typed")] == [
        {"n": 7, "paid": True, "price": None, "tags": ["a"], "note": "1"},
        {"n": 8, "paid": False, "price": 2.5, "tags": [], "note": ""},
    ]
    spool.run("import", spool.write("few.csv", "n,paid\n1,yes\n"), *args).refused(2, "load() missing")
    spool.run("import", spool.write("many.csv", "n,wrong\n1,yes\n"), *args).refused(2, "load()")
    rows = spool.write("rows.ndjson", '[1,true,null,[],"x"]\n[1]\n[1,2,3,4,5,6,7]\n')
    done = spool.imported(rows, "--job", "load", "--app", "tasks:app")
    assert (done["enqueued"], done["rejected"]) == (1, 2)
    assert spool.jobs("typed")[-1].args == [1, True, None, [], "x"]
    spool.run("import", name, "--job", "nobody", "--types", "handler", "--app", "tasks:app").refused(2, "nobody")


def test_rows_become_positional_arguments(spool: ImportFolder) -> None:
    spool.imported(spool.write("a.csv", "a,b\n1,2\n"), "--job", "echo", "--args", "--id", "b")
    spool.imported(spool.write("b.csv", "3,4\n"), "--job", "echo", "--no-header", "--id", "1", "--types", "2:int")
    spool.imported(spool.write("c.ndjson", "[5,6]\n"), "--job", "echo", "--id", "2")
    assert [(job.id, job.args) for job in spool.jobs()] == [("2", ["1", "2"]), ("3", ["3", 4]), ("6", [5, 6])]


@pytest.mark.process
def test_unique_handler_deduplicates_rows(spool):
    spool.write("tasks.py", "from batchq import App\napp = App()\n@app.job(unique=True)\ndef load(n): ...\n")
    name = spool.write("rows.ndjson", '{"n": 1}\n{"n": 2}\n{"n": 1}\n')
    for enqueued in (2, 0):
        assert spool.imported(name, "--job", "load", "--app", "tasks:app")["enqueued"] == enqueued
    assert [job.kwargs for job in spool.jobs("default")] == [{"n": 1}, {"n": 2}]
