"""The current code continues the data that only 0.5.0 and later write (see `scenario_0_5`)."""

import os

import pytest

from batchq import State
from tests.support.waiting import until

from .scenario_0_4 import read_step_keys
from .scenario_0_5 import NEW_ROWS, START, START_TAGGED, import_command, list_jobs
from .snapshot import recorded, restore
from .variants import oldest_in_gate

#: A master waits for a third of its `lease` setting before it recovers the jobs of an expired lease.
RECOVER = ("--lease", "3s")
#: Prints the description of the values as they are made, and then those of the given jobs' results.
PRINT_RESULTS = """
import sys
from tagged_tasks import app, describe, make_values
for values in (make_values(), *(app.ref(job_id).result(0) for job_id in sys.argv[1:])):
    print(describe(values))
"""
REPLAY = """
import sys
from tasks_0_5 import app
with app.testing() as harness:
    harness.replay(sys.argv[1])
"""


@pytest.fixture(params=oldest_in_gate(recorded("0_5")))
def released(request, deployment, server):
    deployment.env["BATCHQ_BLOBS"] = str(deployment.folder / "blobs")
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_5", deployment, server and server.client)


def results(app, queue):
    return {job.id: job.result for job in app.jobs(queue=queue, state=State.COMPLETED)}


def last_outcome(app, job_id):
    return app.runs(job_id=job_id)[0].outcome


def assert_steps_keep_their_keys(released, deployment, repeated):
    """Only the given steps ran both before and after the upgrade, with the same keys. No two steps share a key."""
    before, after = released["step_keys"], read_step_keys(deployment)
    assert {step: after[step] for step in after if step in before} == {step: before[step] for step in repeated}
    assert len({*before.values(), *after.values()}) == len(before | after)


def test_tagged_values_and_blobs_arrive_unchanged_after_a_cleanup(released, app, deployment):
    blobs = sorted((deployment.folder / "blobs").iterdir())
    unused = blobs[0].with_name(f"{blobs[0].name[:8]}{'0' * 24}.blob")
    unused.touch()
    for path in (unused, *blobs):
        os.utime(path, (0, 0))
    deployment.cli("clean-blobs")
    assert not unused.exists()

    deployment.cli(*START_TAGGED, "--burst")
    flow = app.get_workflow(released["workflow"])
    assert flow.wait(0).state == "completed"
    values, *found = deployment.python(
        "-c", PRINT_RESULTS, "completed", "pending", "parked-blob", "stepped"
    ).splitlines()
    assert found == [values] * 4
    typed = "(Invoice(due=datetime.date(2030, 1, 31), total=Decimal('9.90')), {1})"
    assert sorted(deployment.runs()) == [
        *(f"{label} {values}" for label in ("parked-blob", "pending", "second")),
        f"stepped {values} {values} {typed} referenced ('payment required', 402)",
    ]


def test_each_compensation_runs_once_and_in_order(released, app, deployment):
    undo = ["refund", "release", "notify"]
    bookings = {"unnoticed": undo, "uncancelled": undo}
    bookings |= dict.fromkeys(("waiting", "retrying", "failed", "crashed", "declined"), undo[1:])
    trips = {"gather-unnoticed": ["flight", "hotel", "car"]}
    trips |= {label: ["hotel", "car"] for label in ("gather", "group", "gather-retrying", "gather-crashed")}

    assert app.get("failed").state is State.DEAD
    app.requeue("failed")
    # A job that is already compensating ignores the second cancellation.
    for label in ("uncancelled", "waiting", "gather"):
        app.cancel(label)
    for label in ("waiting", "declined", "gather", "group", "gather-unnoticed"):
        app.ref(label).signal("refunded", None)
    deployment.cli(*START, "undo", "--burst", *RECOVER)
    assert [(job.id, job.state) for job in app.jobs(queue="undo")] == [("declined", State.DEAD)]

    expected = {label: [f"{label}-{step}" for step in steps] for label, steps in bookings.items()}
    for label, legs in trips.items():
        steps = undo[:2] if label == "gather-unnoticed" else ["release"]
        expected |= {
            f"{label} {leg}": [*(f"{label}-{leg}-{step}" for step in steps), f"{label}-notify"] for leg in legs
        }
    runs = deployment.runs()
    assert sorted(runs) == sorted({step for steps in expected.values() for step in steps})
    assert {name: [step for step in runs if step in steps] for name, steps in expected.items()} == expected
    assert [label for label in bookings | trips if last_outcome(app, label) != "cancelled"] == ["declined"]
    assert "no funds" in app.get("declined").errors[0]["error"]
    interrupted = ("retrying", "failed", "crashed", "gather-retrying-car", "gather-crashed-car")
    assert_steps_keep_their_keys(released, deployment, [f"{label}-release" for label in interrupted])


def test_parents_receive_the_ends_of_their_children_or_cancel_them(released, app, deployment):
    app.cancel("to-cancel")
    deployment.cli(*START, "parents,children,late-children", "--burst", *RECOVER)
    assert results(app, "parents") == {
        "gathering": [
            "gathering-completed",
            ["buried", "refused"],
            *(f"gathering-{kind}" for kind in ("running", "unreported", "sleeping", "pending")),
        ],
        "chain": ["chain-0", "chain-1", "chain-2"],
    }
    assert sorted(deployment.runs()) == sorted(
        [
            *("gathering-running", "gathering-pending", "chain-1", "chain-2"),
            *(f"{label}{child}-undo" for label in ("to-cancel", "called-off") for child in ("", "-sleeping")),
        ]
    )
    assert [last_outcome(app, label) for label in ("to-cancel", "called-off")] == ["cancelled"] * 2
    assert [job.args[0] for job in app.jobs(queue="children") if job.state is not State.COMPLETED] == ["gathering-dead"]
    assert list(app.jobs(queue="unserved-children")) == []
    assert_steps_keep_their_keys(released, deployment, [])


def test_continued_jobs_keep_their_arguments_signals_and_idempotency_keys(released, app, deployment):
    assert not app.ref("counting").signal("add", 1, idempotency_key="key-1")
    assert not app.ref("between").signal("add", 5, idempotency_key="key-5")
    assert app.ref("counting").signal("add", 3, idempotency_key="key-3")
    for label in ("counting", "stalled", "between"):
        app.ref(label).signal("add", None)
    app.resume("continued")
    deployment.cli(*START, "continued", "--burst")
    assert results(app, "continued") == {"counting": [1, 2, 3], "stalled": ["fail"], "between": ["pause", 5]}
    assert sorted(deployment.runs()) == ["between-open-1", "between-open-2", "counting-open-3", "stalled-open-1"]
    assert_steps_keep_their_keys(released, deployment, ["stalled-open-1"])


def test_parked_jobs_continue_when_the_code_fits_and_patches_keep_their_answers(released, app, deployment):
    assert {status: list_jobs(app, status) for status in released["statuses"]} == released["statuses"]
    assert not app.ref("ended").signal("approval", "yes", idempotency_key="once")
    for label in ("unpatched", "patched"):
        app.ref(label).signal("approval", "yes")

    deployment.env["CODE"] = "unfit"
    deployment.cli(*START, "parked", "--burst=ready")
    assert {"parked", "parked-cancelled"} <= set(list_jobs(app, "parked"))
    assert deployment.runs() == []

    del deployment.env["CODE"]
    for label in ("parked", "parked-cancelled"):
        app.run_now(label)
    deployment.cli(*START, "parked", "--burst")
    assert results(app, "parked") == {"ended": "yes", "parked": "yes", "unpatched": False, "patched": "patched-check"}
    assert sorted(deployment.runs()) == ["parked-cancelled-refund", "parked-ship"]
    assert last_outcome(app, "parked-cancelled") == "cancelled"


@pytest.mark.parametrize("server", ["spool"], indirect=True)
def test_harness_replays_a_saved_snapshot(released, deployment):
    deployment.python("-c", REPLAY, released["harness"])
    deployment.env["CODE"] = "unfit"
    with pytest.raises(AssertionError, match="audit"):
        deployment.python("-c", REPLAY, released["harness"])


def test_rate_remembers_its_costs_and_schedule_its_metadata(released, app, deployment):
    for label in ("acme-2", "acme-3"):
        app.enqueue("prompt", [label, 30], queue="costs")
    scheduled = app.ref(app.run_schedule("report"))
    with deployment.running(*START, "costs,tenants"):
        assert scheduled.result(60) == {"tenant": "acme"}
        until(lambda: deployment.runs() and sum(one.waiting for one in app.limits("costs")) == 2, "two jobs wait")
        assert deployment.runs() == ["acme-2"]
        for limiter in app.limits("costs"):
            app.set_limit(limiter.name, queue="costs", rate="1000/s")
        until(lambda: not list(app.jobs(queue="costs")), "the waiting jobs end")
    assert sorted(deployment.runs()) == ["acme-2", "acme-3", "initech-2"]


def test_imports_enqueue_only_the_changed_rows(released, app, deployment):
    deployment.cli(*import_command(deployment, "by-day", ["di,4", "bo,20", "ann,10", "cy,3", "ed,5"]), "--only-changed")
    # An interrupted import resumes with the same rows, also without the option.
    deployment.cli(*import_command(deployment, "by-hour", ["ann,1", *NEW_ROWS, "bo,2"]))
    deployment.cli(*START, "by-day,by-hour", "--burst")
    assert sorted(deployment.runs()) == [*(f"{number}: 1" for number in range(480, 490)), "ann: 10", "ed: 5"]
