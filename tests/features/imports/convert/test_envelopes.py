"""Importing envelopes, including those that `batchq export` writes."""

import json

import pytest

from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import State
from batchq.job import NewJob, pack_row
from tests.features.imports.helpers import APP, ndjson
from tests.support.imports import ImportFolder


def test_envelope_sets_the_handler_queue_and_options_of_its_job(place: ImportFolder) -> None:
    name = place.write(
        "rows.ndjson",
        ndjson(
            {"job": "a", "args": [1], "kwargs": {"x": 2}, "id": "one", "queue": "mail", "priority": 5},
            {"job": "b", "delay": 3600.5, "max_attempts": 2},
            {"kwargs": {"y": 3}},
            {"job": "c", "at": "2035-01-01T00:00:00+01:00"},
            {"v": 1, "job": "d", "delay_ms": 3_600_000, "max": 4, "given": False},
            {"job": "e", "kwarg": {}},
            {"job": "f", "at": "2035-01-01T00:00:00"},
            {"job": "g", "delay": 1, "at": 5},
            {"job": "h", "priority": 101},
            {"job": "i", "args": {}},
            {"job": "j", "delay": 10**12},
            {"job": "k k"},
        ),
    )
    done = place.imported(name, "--envelope", "--job", "other", "-q", "rest")
    assert (done["enqueued"], done["rejected"]) == (5, 7)
    [mail] = place.jobs("mail")
    assert (mail.id, mail.job, mail.args, mail.kwargs, mail.priority) == ("one", "a", [1], {"x": 2}, 5)
    assert [job.job for job in place.jobs("rest")] == ["other"]
    delayed = {job.job: job for job in place.jobs("rest", State.DELAYED)}
    assert sorted(delayed) == ["b", "c", "d"]
    assert (delayed["b"].max_attempts, delayed["d"].max_attempts) == (2, 4)
    assert delayed["c"].since_ms == 2_051_218_800_000
    reasons = done["err"]
    assert "did you mean kwargs?" in reasons
    assert "no time zone" in reasons
    # Each queue has its own idempotency keys.
    assert place.imported(name, "--envelope", "--job", "other", "-q", "rest")["earlier"] == 5


def test_object_with_a_job_key_is_not_an_envelope_without_the_flag(spool: ImportFolder) -> None:
    spool.imported(spool.write("rows.ndjson", ndjson({"job": "clerk", "args": [1]})), "--job", "hire")
    [job] = spool.jobs()
    assert (job.job, job.kwargs) == ("hire", {"job": "clerk", "args": [1]})


@pytest.mark.process
def test_exported_jobs_can_be_imported_as_envelopes(place: ImportFolder) -> None:
    place.write("tasks.py", APP)
    rows = ndjson(*({"n": n, "paid": True, "price": 1.0, "tags": [], "note": "é"} for n in (13, 1, 13)))
    place.imported(place.write("rows.ndjson", rows), "--job", "load", "-q", "typed", "--max-attempts", "1")
    assert place.run("start", "-n", "1", "tasks:app", "--burst", BATCHQ_FALLBACK="false").code == 0
    out = place.run("export", "--state", "dead", "-q", "typed").ended(0, "2 jobs").out
    exported = [json.loads(line) for line in out.splitlines()]
    assert [(row["state"], row["job"], row["error"], row["kwargs"]["n"]) for row in exported] == [
        ("dead", "load", "thirteen", 13)
    ] * 2
    assert all(row["errors"] and row["max_attempts"] == 1 for row in exported)
    place.write("dead.ndjson", out)
    known = place.imported("dead.ndjson", "--envelope")
    assert (known["enqueued"], known["duplicates"], known["code"]) == (0, 2, 0)
    again = place.imported("dead.ndjson", "--envelope", "--new-ids", "--restart")
    assert again["enqueued"] == 2
    jobs = place.jobs("typed")
    assert [(job.job, job.kwargs, job.max_attempts) for job in jobs] == [
        (row["job"], row["kwargs"], 1) for row in exported
    ]
    listed = place.run("jobs", "--json", "--state", "dead", "-q", "typed").ended(0).out
    done = place.imported(place.write("listed", listed), "--envelope", "--new-ids")
    assert done["enqueued"] == 2
    assert place.run("export", "-s", "pending", "--limit", "1").ended(0).out.count("\n") == 1


def test_exported_job_keeps_its_options_and_joins_the_batch_of_the_import(place: ImportFolder) -> None:
    place.store.begin("default", NewBatch("b"))
    row = pack_row("load", [1], max_attempts=2, timeout_ms=7000, keep_ms=60_000)
    place.store.enqueue("default", [NewJob("a", row, given=True, batch="b")])
    out = place.run("export", "--state", "pending").ended(0).out
    place.imported(place.write("out.json", out), "--envelope", "--new-ids")
    old, new = place.jobs()
    assert (new.max_attempts, new.timeout_ms, new.keep_ms) == (2, 7000, 60_000)
    assert (old.batch, new.batch[:7]) == ("b", "import-")
