"""The current code continues the data that only 0.4.0 and later write (see `scenario_0_4`)."""

import pytest

from batchq import Selection, State
from tests.support.waiting import until

from .deployment import V0_4, V0_5
from .scenario_0_4 import START, edit, finish_durable_jobs, import_stock
from .snapshot import recorded, restore
from .variants import oldest_in_gate

VOTES = [{"by": "ann"}, {"by": "bo"}]

since_0_4 = pytest.mark.parametrize("released", oldest_in_gate(recorded(since=V0_4)), indirect=True)


@since_0_4
def test_durable_jobs_continue_from_their_saved_steps(released, app, deployment):
    def results():
        return {job.id: job.result for job in app.jobs(queue="durable", state=State.COMPLETED)}

    deployment.cli(*START, "durable", "--burst")
    finished = {
        "rested": ["rested-before", "rested-after"],
        "signalled": VOTES,
        "in-time": VOTES,
        "unstarted": VOTES,
        "timed-out": "timed out",
        "declined": ["no funds", 402, "acme"],
        "retried": "retried-before",
        "restarted": "restarted-before",
    }
    assert results() == finished
    assert {job.id for job in app.jobs(queue="durable", selection=Selection(suspended=True))} == {"sleeping", "waiting"}
    assert [(signal.name, signal.value) for signal in app.steps("sleeping").signals] == [("unexpected", [1.5, None])]

    app.run_now("sleeping")
    app.ref("waiting").signal("vote", {"by": "a duplicate"}, idempotency_key="ann")
    app.ref("waiting").signal("vote", {"by": "bo"})
    deployment.cli(*START, "durable", "--burst")
    assert results() == finished | {"sleeping": ["sleeping-before", "sleeping-after"], "waiting": VOTES}
    assert sorted(deployment.runs()) == sorted(
        ["unstarted-before", "restarted-before", *(f"{label}-after" for label in results())]
    )


@pytest.mark.parametrize("release", [V0_4, *oldest_in_gate(recorded(since=V0_5))])
def test_steps_keep_the_keys_that_the_release_gave_them(deployment, server, release):
    """A key depends on the times of the enqueue and of any restart, so the timestamps must not move."""
    name = f"{release}-{'redis' if server else 'spool'}"
    expected = restore(name, deployment, server and server.client, keep_times=True, part="step_keys")
    assert len(set(expected.values())) == 12
    assert finish_durable_jobs(deployment) == expected


@since_0_4
def test_stored_schedules_run_and_keep_their_pause(released, app, deployment):
    assert [one.name for one in app.schedules("digest:")] == ["digest:due", "digest:paused", "digest:東京"]
    with deployment.running(*START, "digests"):
        until(lambda: "due" in deployment.runs(), "the due schedule runs")
    assert (app.get_schedule("digest:paused").state, app.get_schedule("digest:paused").runs) == ("paused", 0)

    job = app.get(app.run_schedule("digest:東京"))
    assert (job.queue, job.priority, job.kwargs) == ("digests", 3, {"label": "tokyo"})
    app.resume_schedule("digest:paused")
    assert app.get_schedule("digest:paused").state == "active"
    assert app.delete_schedule("digest:due")
    assert app.get_schedule("digest:due") is None


@since_0_4
def test_overrides_apply_until_they_are_reset_or_end(released, app, deployment):
    for number in (1, 2):
        app.enqueue("keyed", [f"initech-{number}"], queue="overridden")
    app.enqueue("record", ["lapsed-2"], queue="lapsed")
    app.enqueue("keyed", ["acme-3"], queue="overridden")
    app.enqueue("metered", ["metered-3"], queue="overridden")
    with deployment.running(*START, "overridden,lapsed"):
        until(
            lambda: len(deployment.runs()) >= 4 and sum(one.waiting for one in app.limits("overridden")) == 4,
            "four jobs run and four wait",
        )
        assert sorted(deployment.runs()) == ["initech-1", "initech-2", "lapsed-1", "lapsed-2"]
        for name in ("metered", "keyed:acme"):
            app.reset_limit(name, queue="overridden")
        until(lambda: not list(app.jobs(queue="overridden")), "the waiting jobs end")
    assert sorted(deployment.runs()[4:]) == ["acme-2", "acme-3", "metered-2", "metered-3"]


@since_0_4
@pytest.mark.parametrize(
    ("name", "file", "wrong", "right"),
    [("by-table", "by-table-failed.csv", '"many"', '"4"'), ("by-file", "by-file.csv", "many", "4")],
)
def test_corrected_import_takes_another_correction(released, app, deployment, name, file, wrong, right):
    imported = app.get_import(released["imports"][name]["id"])
    assert [cells for _, _, _, *cells in imported.failed().rows] == [["di", "many"]]

    edit(deployment.folder / file, wrong, right)
    import_stock(deployment, name, file)
    deployment.cli("start", "tasks_0_3:app", "-n", "1", "-q", name, "--burst")

    assert sorted(deployment.runs()) == ["bo: 2", "cy: 3", "di: 4"]
    stats = imported.progress()
    assert (stats.state, stats.rows, stats.completed, stats.failed) == ("finished", 4, 4, 0)
    assert sorted(int(row[-1]) for row in imported.results().rows) == [1, 2, 3, 4]
