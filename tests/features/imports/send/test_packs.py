"""`--pack`: what it refuses, how it cuts a file, and what becomes of a pack that cannot run."""

import json
from dataclasses import replace
from datetime import date

import pytest

from batchq import App, ConfigError, State
from batchq.client.jobs import requeue_edited
from batchq.core.formats.record import with_fields
from batchq.core.storage.store import NotConfirmed
from batchq.features.imports.request import Options
from batchq.features.imports.send.part import ImportListener, InputSummary
from batchq.features.imports.session import ImportSession
from batchq.job import Edit, NewJob, pack_row
from tests.features.imports.helpers import ndjson
from tests.features.imports.loading import Killed, Loader, table
from tests.support.imports import interrupt, on

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def sizes(place):
    return [int(job.id.rpartition("-")[2].removesuffix("rows")) for job in place.jobs("packed")]


@pytest.mark.parametrize(
    ("handler", "options", "reason"),
    [
        ({}, {"id_column": "n"}, "--id needs"),
        ({}, {"group_column": "n"}, "a group that depends"),
        ({}, {"sequence": "s"}, "a sequence"),
        ({}, {"envelope": True, "on_complete": None}, "an envelope"),
        ({"unique": True}, {}, "a unique key"),
        ({"expires": 60}, {}, "a deadline"),
        ({"rate": "5/s"}, {}, "a rate limit"),
        ({"result": True}, {}, "keeping results"),
        ({"batch": None, "bisect": False}, {"select": "n", "positional": True}, "not a batch handler"),
    ],
)
def test_option_that_needs_a_job_per_row_is_refused(spool, handler, options, reason):
    with pytest.raises(ConfigError, match=f"--pack.*{reason}"):
        Loader(spool, **handler).send(table(3), **options)
    assert spool.jobs("packed") == []


def test_command_needs_the_app(spool):
    spool.run("import", spool.write("a.csv", table(2)), "--job", "load", "--pack").refused(2, "--app")


def test_wide_rows_make_smaller_packs(spool):
    Loader(spool).send(table(14, dict.fromkeys(range(5), "x" * 100_000)))
    assert sizes(spool) == [2, 2, 8, 2]


@pytest.mark.gate
def test_json_rows_are_rejected_for_the_same_reasons(spool):
    nested = [json.loads("[" * depth + "]" * depth) for depth in range(250, 258)]
    rows = [{"n": n, "kind": kind} for n, kind in enumerate(["ok", *nested, "x" * (1 << 20)])]
    packed, plain = loaders = [Loader(spool, queue, signature=lambda n, kind: None) for queue in ("packed", "plain")]
    for loader in loaders:
        loader.send(ndjson(*rows, {"other": 1}), "in.ndjson", types=None)
        loader.work()
    assert (packed.failed(), packed.loaded) == (plain.failed(), plain.loaded)
    assert 1 < len(packed.loaded) < len(nested)


def test_max_pending_counts_rows(spool):
    loader, waiting = Loader(spool), []
    with on("full", lambda: (waiting.append(sum(sizes(spool))), loader.work())):
        loader.send(table(32), max_pending=16)
    assert waiting == [16]


@pytest.mark.parametrize("began_packed", [True, False])
def test_import_continues_as_it_began(spool, began_packed):
    with on("moved", interrupt), pytest.raises(KeyboardInterrupt):
        Loader(spool).send(table(20), pack=began_packed)
    loader = Loader(spool, batch=3)
    loader.send(table(20), pack=not began_packed)
    loader.work()
    assert sorted(loader.loaded.elements()) == list(range(20))
    assert max(map(len, loader.calls)) == 3


def test_failed_row_keeps_the_options_of_the_import(place):
    loader = Loader(place)
    loader.send(table(4, {2: "failing"}), group="a}", weight=2, priority=5, max_attempts=2)
    loader.work()
    [job] = place.jobs("packed", State.DEAD)
    assert (job.group, job.weight, job.priority, job.attempt, len(job.errors)) == ("a}", 2, 5, 2, 2)
    assert loader.calls.count([2]) == 2
    assert [run.details for run in loader.app.runs(job_id=job.id)] == [{"n": 2}] * 2


@pytest.mark.gate
def test_crash_while_bisecting_repeats_no_completed_row_and_raises_the_token(place):
    loader = Loader(place)
    loader.send(table(8, {2: "bad", 6: "poison"}))
    loader.work()
    assert sorted(loader.loaded.elements()) == [0, 1, 3, 4, 5, 7]
    assert loader.tokens[4][0] < loader.tokens[4][-1]


@pytest.mark.parametrize("event", ["after checkpoint", "after enqueue"])
@pytest.mark.parametrize("how", ["idle", "lost"])
@pytest.mark.gate
def test_crash_while_enqueueing_rows_repeats_none(place, event, how):
    def fault(now):
        if now == event:
            loader.fault = lambda event: None
            raise Killed(how)

    loader = Loader(place)
    loader.send(table(8, {2: "flaky"}))
    loader.fault = fault
    loader.work()
    assert (loader.loaded.total(), *loader.counts("rows", "completed")) == (8, 8, 8)


def test_cancel_stops_bisecting_and_keeps_the_rows_that_have_died(place, monkeypatch):
    monkeypatch.setattr("batchq.worker.packs.CANCEL_CHECK_S", 0)
    loader = Loader(place)
    imported = loader.send(table(8, {0: "bad"}))
    loader.fault = lambda event: event == "in handler" and loader.calls[-1] == [1] and imported.cancel()
    loader.work()
    assert (loader.calls[-1], loader.counts("completed", "dead", "cancelled")) == ([1], (1, 1, 6))


@pytest.mark.gate
def test_reaped_worker_enqueues_no_rows(place):
    def fault(event):
        if event == "in handler":
            loader.reap("w0", "lost")
            loader.imported.cancel()
        elif event == "after exchange":
            loader.fault = lambda event: None
            raise Killed

    loader = Loader(place)
    loader.send(table(8, {2: "flaky"}))
    loader.fault = fault
    loader.work()
    assert (len(loader.calls), *loader.counts("rows", "cancelled")) == (1, 8, 8)


@pytest.mark.parametrize("change", ["result", "concurrency"])
def test_worker_that_needs_a_job_per_row_unpacks(spool, change):
    imported = Loader(spool).send(table(5), on_complete=None)
    loader = Loader(spool, result=change == "result")
    loader.settings = replace(loader.settings, concurrency=2 if change == "concurrency" else 1)
    loader.work()
    assert (imported.progress().completed, spool.store.stats("packed").totals["completed"]) == (5, 6)


@pytest.fixture
def dead_pack(place):
    loader = Loader(place, batch=4)
    loader.max_crashes = 1
    loader.send(table(6, {1: "poison"}))
    loader.work()
    return loader


def test_dead_pack_shows_every_row(place, dead_pack):
    assert dead_pack.counts() == ("finished", 6, 0, 0, 2, 4, 0, 0)
    assert [row[:3] for row in dead_pack.failed()] == [[str(n + 2), "WorkerCrashed: killed", str(n)] for n in range(4)]
    assert (dead_pack.callbacks[0]["dead"], dead_pack.deaths) == (4, {0, 1, 2, 3})
    exported = place.run("export", "--state", "dead", "--job", "load")
    place.run("import", place.write("dead.ndjson", exported.out), "--envelope").ended(0)
    assert [job.kwargs["n"] for job in place.jobs("packed")] == [0, 1, 2, 3]


@pytest.mark.gate
def test_dead_pack_can_be_requeued_but_not_edited(place, dead_pack):
    [pack] = place.jobs("packed", State.DEAD)
    with pytest.raises(ConfigError, match="is a pack"):
        requeue_edited(place.store, "packed", {pack.id: Edit([1])}, 1000)
    place.store.requeue("packed", [pack.id])
    assert dead_pack.counts("waiting", "dead") == (4, 0)
    dead_pack.max_crashes = 3
    dead_pack.work()
    assert dead_pack.counts("rows", "completed", "dead") == (6, 5, 1)


@pytest.mark.gate
@pytest.mark.parametrize("source", ["table", "file"])
def test_correction_runs_only_its_rows_of_a_dead_pack(dead_pack, source):
    if source == "table":
        header, _, row, *_ = dead_pack.imported.failed().csv()
        dead_pack.send(header + row.replace(b"poison", b"ok"), "failed.csv")
    else:
        dead_pack.send(table(6))
    dead_pack.work()
    assert (sorted(dead_pack.loaded), [row[2] for row in dead_pack.failed()]) == ([1, 4, 5], ["0", "2", "3"])
    dead_pack.send(b"".join(dead_pack.imported.failed().csv()), "failed.csv")
    dead_pack.work()
    assert (dead_pack.loaded.total(), *dead_pack.counts("rows", "completed", "dead")) == (6, 6, 6, 0)


def test_second_correction_of_a_dead_pack_must_wait_for_the_first(dead_pack):
    header, first, _, third, _ = dead_pack.imported.failed().csv()
    dead_pack.send(header + first, "failed.csv")
    with pytest.raises(ConfigError, match="still waiting"):
        dead_pack.send(header + third, "failed.csv")
    dead_pack.work()
    dead_pack.send(header + third, "failed.csv")
    dead_pack.work()
    assert sorted(dead_pack.loaded) == [0, 2, 4, 5]


def test_damaged_fields_do_not_stop_the_worker(spool):
    damaged = [None, 7, "", "[1,2,3]", "[[1],[1],null]", "[[{}],[],null]", '[[{}],[1],"x"]']
    rows = [with_fields(pack_row("load!rows"), {"pack": one}) for one in damaged]
    failures = (7, [1, {}, None, "buried"], [1, {"kind": "A", "error": "b"}, None, ["failed", "x"]])
    rows += [with_fields(pack_row("load", kwargs={"n": 1, "kind": "ok"}), {"failed_in_pack": one}) for one in failures]
    spool.store.enqueue("packed", [NewJob(f"j{n}", row) for n, row in enumerate(rows)])
    (loader := Loader(spool)).work()
    assert [job.reason for job in spool.jobs("packed", State.DEAD)] == ["unreadable"] * len(damaged)
    assert loader.loaded == {1: 3}


def test_harness_validates_rows_for_an_async_handler_and_raises_their_errors(tmp_path):
    app, seen = App(), []

    def row(day: date): ...

    @app.job(batch=5, signature=row, validate=True)
    async def load(jobs):
        seen.extend(job.args[0] for job in jobs)
        jobs[1].fail(KeyError("second"))

    (path := tmp_path / "a.csv").write_text("day\n2026-01-01\n2026-01-02\nnever\n")
    with app.testing(raises=True) as harness:
        imported = app.import_file(path, load, pack=True, positional=True)
        with pytest.raises(KeyError, match="second"):
            harness.run_pending()
        harness.raises = False
        harness.run_pending()
        assert [row[0] for row in imported.failed().rows] == ["4"]
    assert seen == [date(2026, 1, 1), date(2026, 1, 2)]


@pytest.mark.parametrize(("options", "hints"), [({}, 1), ({"pack": True}, 0), ({"id_column": "n"}, 0)])
def test_large_import_mentions_the_option_once_if_it_would_be_accepted(spool, monkeypatch, options, hints):
    monkeypatch.setattr("batchq.features.imports.session.LARGE_IMPORT_ROWS", 3)
    listener, said = ImportListener(), []
    listener.say = said.append
    options = Options(job="load", state_dir=str(spool.folder), **options)
    session = ImportSession(Loader(spool).app.producer, options, listener)
    for size in (2, 5, 6):
        session.run(str(spool.folder / spool.write(f"{size}.csv", table(size))), InputSummary())
        assert sum("--pack" in line for line in said) == (hints if size > 2 else 0)


@pytest.mark.gate
@pytest.mark.parametrize("event", ["in handler", "after enqueue"])
def test_overtaken_worker_adds_no_row(place, event):
    """The pack's worker loses its lease, or stalls until the failed row has completed elsewhere."""

    def die(now):
        if now == "after exchange":
            loader.fault = lambda event: None
            raise Killed

    def fault(now):
        if now == event == "in handler":
            loader.fault = die
            loader.reap("w0", "lost")
        elif now == event:
            loader.fault = lambda event: None
            loader.work()
            raise Killed("lost")

    loader = Loader(place)
    loader.send(table(8, {2: "flaky"}))
    loader.fault = fault
    loader.work()
    assert (loader.loaded[2], *loader.counts("rows", "completed")) == (1, 8, 8)


def test_pack_waits_until_its_rows_are_confirmed(place):
    sends = []

    def fault(event):
        if event == "after enqueue":
            sends.append(len(loader.callbacks))
            if len(sends) < 4:
                raise NotConfirmed("0 of 1 replicas acknowledged it")

    loader = Loader(place)
    loader.send(table(8, {2: "flaky", 5: "refused"}))
    loader.fault = fault
    loader.work()
    assert (sends, place.store.stats("packed").totals["snoozed"]) == ([0] * 4, 3)
    assert (loader.loaded.total(), *loader.counts("rows", "completed", "dead")) == (7, 8, 7, 1)


@pytest.mark.process
def test_spool_check_counts_a_pack_as_its_rows(spool):
    spool.write("packed.py", "from batchq import App\napp = App()\napp.job(name='save', batch=10)(lambda jobs: None)\n")
    file = spool.write("in.csv", "number\n" + "".join(f"{number}\n" for number in range(25)))
    spool.run("import", file, "--app", "packed:app", "--job", "save", "--pack").ended(0)
    assert spool.store.stats("default").counts["pending"] == 3
    spool.run("spool", "check").ended(0)
