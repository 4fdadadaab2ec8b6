"""Cancelled, purged and expired jobs can still be found."""

import getpass
from dataclasses import replace

import orjson
import pytest

from batchq import App, Dead
from batchq.core.formats.states import State
from batchq.core.reporting.history import ChunkName
from batchq.core.reporting.masking import HIDDEN_KEY
from batchq.core.storage.store import RetentionPeriods
from batchq.errors import StoreUnavailable
from batchq.features.history.queries import RunFilter, find
from batchq.job import Completed, NewJob, pack_row
from batchq.stores import removals
from batchq.stores.maintenance import delete_old
from batchq.worker.admission import admit
from batchq.worker.runner import Runner
from tests.support.dashboard import connect
from tests.support.operations import DAY_MS, Q, active, an_error, chunk_of, put, register_worker, retried, take


@pytest.fixture
def store(backend):
    store = backend.open(RetentionPeriods(history_bytes=64 << 10))
    store.history_level = lambda handler: "full"
    register_worker(store)
    report_pool(store, {"full": ["bill"]}, queue=Q)
    return store


def report_pool(store, levels, name="pool", queue="default"):
    store.publish(name, {"queues": [queue], "history": levels}, DAY_MS)


def stored_text(store, queue=Q):
    return b"".join(store.monitor().run_chunks(queue, store.monitor().run_names(queue)))


def test_only_jobs_that_were_changed_are_recorded(store):
    active(store, "running")
    row = pack_row("bill", [4711], {})
    hidden = b'{"job":"bill","args":["secret"],"metadata":{"%b":{}}}' % HIDDEN_KEY.encode()
    store.enqueue(Q, [NewJob("now", row), NewJob("later", row, delay_ms=DAY_MS), NewJob("hidden", hidden)])
    store.enqueue(Q, [NewJob("erased", pack_row("bill", ["secret"], {}))])
    removals.cancel(store, Q, ["now", "later", "hidden", "running", "unknown", "now"])
    assert removals.purge(store, Q, State.PENDING, ["erased", "running"]) == 1
    runs = {run.job_id: run for run in find(store, RunFilter(removals=True))}
    outcomes = dict.fromkeys(("now", "later", "hidden"), "cancelled") | {"running": "cancel_requested"}
    assert {job_id: run.outcome for job_id, run in runs.items()} == outcomes | {"erased": "purged"}
    assert (runs["later"].handler, runs["later"].args, runs["later"].is_attempt) == ("bill", [4711], False)
    assert runs["erased"].removal.startswith(f"purged while pending by Python ({getpass.getuser()}@")
    assert b"secret" not in stored_text(store)
    assert find(store, RunFilter(removals=True)).gaps == []


def test_cancel_of_a_job_that_waits_to_retry_a_step_is_recorded(store):
    put(store, NewJob("failing", pack_row("bill", [], {})))
    error = orjson.dumps(orjson.loads(an_error()) | {"step": "charge"})
    store.acknowledge(Q, "w1", [retried(claim)._replace(error=error) for claim in take(store)])
    assert store.get(Q, "failing").errors[0]["step"] == "charge"
    removals.cancel(store, Q, ["failing"])
    assert [run.outcome for run in find(store, RunFilter(removals=True))] == ["cancelled"]


def test_removals_are_bounded_and_count_towards_the_size_limit(backend, store, clock, monkeypatch):
    monkeypatch.setattr(removals, "MAX_RECORDED", 20)
    outcomes = [Completed(active(store, "done"))] * 50
    # A pool may have a larger limit than the process that removes jobs.
    pool = backend.open(RetentionPeriods(history_bytes=1 << 20))
    pool.acknowledge(Q, "w1", outcomes[:1], runs=[chunk_of(outcomes, store.now_ms()) for _ in range(30)])
    attempts = find(store, RunFilter(), 10_000)
    for turn in range(10):
        clock.advance(1)
        ids = put(store, *(f"j{turn}-{n}" for n in range(50)))
        removals.purge(store, Q, State.PENDING, ids)
    assert find(store, RunFilter(), 10_000) == attempts
    while store.monitor().trim_runs(Q):
        pass
    assert sum(ChunkName.parse(name).size for name in store.monitor().run_names(Q)) <= 64 << 10
    purged = find(store, RunFilter(outcome="purged"), 10_000)
    assert 20 <= len(purged) < 100
    assert purged[0].details["jobs"] == 50
    assert "*" in [gap.handler for gap in find(store, RunFilter(job_id=ids[-1], handler="send", removals=True)).gaps]
    clock.advance(8 * DAY_MS)
    assert not store.monitor().trim_runs(Q)
    assert store.monitor().run_names(Q) == []


def test_release_0_3_skips_removals(store):
    removals.cancel(store, Q, put(store, "a"))
    [name] = store.monitor().run_names(Q)
    # It reads only the chunks whose names have five words.
    assert len(name.split(" ")) != 5


def test_cancel_succeeds_if_the_pools_cannot_be_read(store, monkeypatch):
    def fail():
        raise StoreUnavailable("one node of the cluster is down")

    store.enqueue(Q, [NewJob("a", pack_row("bill", ["secret"], {}))])
    monkeypatch.setattr(store, "masters", fail)
    assert removals.cancel(store, Q, ["a"]) == ["cancelled"]
    assert [run.args for run in find(store, RunFilter(removals=True))] == [[]]


def test_full_store_can_be_purged(backend, store):
    ids = put(store, "a")
    backend.set_full(True)
    assert removals.purge(store, Q, State.PENDING, ids) == 1
    assert store.monitor().run_names(Q) == []


def make_app(option=None, **settings):
    app = App("memory:", **settings)

    @app.job(name="bill", history=option)
    def bill(card):
        if card == "bad":
            raise Dead("declined")

    return app, bill


@pytest.mark.parametrize(
    ("setting", "option", "arguments"),
    [
        ("full", None, [["4242"]]),
        ("full", "minimal", [[]]),
        ("minimal", None, [[]]),
        ("full", "off", []),
        ("off", None, []),
    ],
)
def test_history_level_applies(setting, option, arguments):
    app, bill = make_app(option, history=setting)
    with app.testing():
        report_pool(app.store, {"full": ["bill"]})
        app.cancel(bill.enqueue("4242").id)
        assert [run.args for run in app.runs(removals=True)] == arguments


def test_cause_of_each_removal_is_named():
    app, bill = make_app()
    with app.testing() as harness:

        def removal(job_id):
            [run] = app.runs(job_id=job_id, removals=True)
            return run.removal

        with app.batch() as batch:
            member = bill.enqueue(1)
        batch.cancel()
        assert removal(member.id).startswith(f"cancelled with batch {batch.id} by Python")

        with app.workflow() as flow:
            flow.add(bill, 2)
        app.get_workflow(flow.id).cancel()
        assert app.runs(removals=True)[0].removal == f"cancelled by workflow {flow.id}"

        swept = bill.options(expires=5).enqueue(3)
        harness.advance(10)
        harness.run_pending()
        assert removal(swept.id) == "ended by its deadline"

        # The worker finds this one overdue, because no sweep comes between the two jobs.
        app.job(name="slow")(lambda: harness.clock.advance(10_000)).enqueue()
        claimed = bill.options(expires=5).enqueue(4)
        harness.run_pending()
        assert [run.error_kind for run in app.runs(job_id=claimed.id, removals=True)] == ["Expired"]
        assert app.runs(outcome="failed", removals=True)[0].error_kind == "Expired"


def test_clean_up_leaves_no_record():
    app, bill = make_app()
    with app.testing() as harness:
        assert list(bill.map(range(3))) == [None] * 3
        bill.enqueue("bad")
        harness.run_pending()
        assert sum(delete_old(app.store, "default", dead_keep_ms=0, dead_limit=0)) == 1
        assert [run.is_attempt for run in app.runs(removals=True)] == [True] * 4


def test_dashboard_names_its_user_and_redacts_the_arguments():
    app, bill = make_app()
    with app.testing(), connect(app, redact=lambda job: replace(job, args=["(card)"])) as client:
        report_pool(app.store, {"full": ["bill"]})
        page = f"/job?id={bill.enqueue('card-4242').id}"
        client.press(page, "Cancel")
        for text in (client.text(page), client.text("/runs")):
            assert "cancelled by the dashboard (operator)" in text
            assert "card-4242" not in text
        assert "cancelled by" not in client.text("/runs?outcome=failed")
        assert client.get("/runs.json").json()["rows"] == []
        assert len(client.get("/runs.json?removals=1").json()["rows"]) == 1
        assert client.get(page.replace("/job", "/job.json")).status_code == 404


def test_command_line_names_its_user_and_scripts_see_only_attempts(run, scene):
    scene.pending("p")
    run("cancel", "p").ended(0)
    for out in (run("show", "p").ended(1).out, run("runs").ended(0).out):
        assert "cancelled by the command line" in out
    shown = run("show", "p", "--json").ended(1).json
    assert (shown["state"], len(shown["removals"]), "runs" in shown) == ("cancelled", 1, False)
    assert run("runs", "--json").ended(0).out == ""
    assert run("runs", "--json", "--removals").ended(0).json["job_id"] == "p"


def test_runs_are_attempts_unless_removals_are_asked_for():
    app, bill = make_app()
    with app.testing() as harness:
        app.cancel(bill.enqueue(1).id)
        bill.options(expires=5).enqueue(2)
        harness.advance(10)
        harness.run_pending()
        app.purge(state="dead")
        assert app.runs() == app.runs(outcome="failed") == app.runs(outcome="cancelled") == []
        assert len(app.runs(outcome="purged")) == 1
        assert {run.outcome for run in app.runs(removals=True)} == {"cancelled", "dead", "purged"}


@pytest.mark.parametrize("has_handler", [True, False])
@pytest.mark.parametrize(
    ("pools", "arguments"),
    [
        ([], [[]]),
        ([{"full": ["bill"]}], [[1]]),
        ([{"full": ["bill"]}, {"minimal": ["bill"]}], [[]]),
        ([{"full": ["bill"]}, {"off": ["bill"]}], []),
        # Release 0.3.0 does not report its levels.
        ([{"full": ["bill"]}, None], [[]]),
    ],
)
def test_arguments_are_recorded_only_if_the_pools_of_the_queue_record_them(has_handler, pools, arguments):
    app = make_app()[0] if has_handler else App("memory:")
    with app.testing():
        report_pool(app.store, {"full": ["bill"]}, queue="other")
        for number, levels in enumerate(pools):
            report_pool(app.store, levels, str(number))
        app.cancel(app.enqueue("bill", [1]).id)
        assert [run.args for run in app.runs(removals=True)] == arguments


def test_debounced_call_that_is_superseded_before_it_starts_is_recorded():
    app = App("memory:")
    refresh = app.job(name="refresh", debounce=5, unique=lambda number: "one")(lambda number: None)
    with app.testing() as harness:
        old = refresh.enqueue(1)
        harness.advance(6)
        app.store.register("default", "slow", DAY_MS)
        app.store.promote("default")
        [claim] = app.store.claim("default", "slow", 1, 0).claims
        refresh.enqueue(2)
        harness.run_for(10)
        assert (
            admit(
                app.store, "default", "slow", [Runner(app.registry, app.settings).preparer.prepare(claim)], pytest.fail
            )
            == []
        )
        [run] = app.runs(job_id=old.id, removals=True)
        assert (run.removal, run.args) == ("superseded by a newer debounced call", [1])
