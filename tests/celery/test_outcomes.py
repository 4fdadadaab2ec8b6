"""A task has one outcome, whenever its worker dies or loses the job."""

import uuid

import pytest

from batchq.core.formats.states import State
from batchq.job import Job, Lost, pack_error
from tests.support.celery_site import PATIENT_LIMITS, opened
from tests.support.dependencies import require
from tests.support.rig import kill
from tests.support.waiting import until

require("celery")

from celery import chord, exceptions  # noqa: E402

from batchq.celery.checkpoint import TaskCheckpoint  # noqa: E402
from tests.support.celery_faults import SOURCE, is_drained, step, undo  # noqa: E402

FIRST_ATTEMPT_LIMITS = PATIENT_LIMITS + "health._kill_for = kill\n"


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory, starts_processes):
    with opened(servers, tmp_path_factory.mktemp("shop"), SOURCE + PATIENT_LIMITS) as site, site.pool("-n", "2"):
        yield site


@pytest.fixture
def name():
    return uuid.uuid4().hex


def add_faults(site, extra=""):
    with (site.folder / "shop.py").open("a") as file:
        file.write(SOURCE + extra)


def send_order(shop, name, task="step", **kwargs):
    """Send a task with a next step and an errback, and return its result."""
    first = step(shop, name, task, **kwargs).on_error(undo(shop, f"{name} undo"))
    return (first | step(shop, f"{name} next")).delay().parent


def runs(shop, name):
    """Wait until nothing is left to run. Return how often the task, its next step and its errback have run."""
    until(lambda: is_drained(shop), "the queue is drained")
    return tuple(len(shop.notes(name + suffix)) for suffix in ("", " next", " undo"))


def take_away(shop, result):
    """Do what another host's master does when the worker's lease has expired."""
    store, worker = shop.jobs.store, shop.job(result, "active").worker
    error = pack_error("WorkerLost", "lease expired", attempt=1, at_ms=store.now_ms(), delay_ms=0)
    store.acknowledge(
        "celery", worker, [Lost(claim, 0, 9, error) for claim in store.seal("celery", worker, None).claims]
    )
    store.reap("celery", worker)


@pytest.mark.parametrize("task", ["step", "late_step"])
@pytest.mark.parametrize("moment", ["before_task_publish", "after_task_publish", "task_postrun"])
def test_success_stands_after_a_crash(shop, name, task, moment):
    result = send_order(shop, name, task, kill_at=moment)
    assert runs(shop, name) == (1, 1, 0)
    assert shop.notes(f"killed {name}")
    assert shop.notes(f"{name} next")[0]["value"] == [result.result]
    assert shop.jobs.get(result.id) is None


@pytest.mark.parametrize("moment", ["before_task_publish", "after_task_publish", "task_postrun"])
def test_failure_stands_after_a_crash_until_it_is_requeued(shop, name, moment):
    result = send_order(shop, name, "late_step", end="raise", kill_at=moment)
    assert runs(shop, name) == (1, 0, 1)
    assert (repr(result.result), shop.job(result, "dead").errors[0]["kind"]) == (f"KeyError('{name}')", "KeyError")
    shop.jobs.requeue(result.id)
    assert runs(shop, name) == (2, 0, 2)


@pytest.mark.parametrize("end", ["retry", "retry elsewhere"])
def test_retry_stands_after_a_crash(shop, name, end):
    send_order(shop, name, end=end, kill_at="task_retry")
    assert runs(shop, name) == (2, 1, 0)


@pytest.mark.parametrize("moment", ["before_task_publish", "after_task_publish"])
def test_replacement_stands_after_a_crash(shop, name, moment):
    send_order(shop, name, end="replace", kill_at=moment)
    assert runs(shop, name) == (1, 1, 0)
    assert len(shop.notes(f"{name} replacement")) == 1


def test_chain_that_the_task_stopped_stays_stopped_after_a_crash(shop, name):
    send_order(shop, name, end="stop chain", kill_at="task_postrun")
    assert runs(shop, name) == (1, 0, 0)


def test_crash_after_sending_a_chords_body_does_not_repeat_it(shop, name):
    member = step(shop, name, "late_step", kill_at="after_task_publish", hold=f"{name} go")
    chord([member], step(shop, f"{name} next")).delay()
    shop.app.note(f"{name} go")
    assert runs(shop, name) == (1, 1, 0)
    assert shop.notes(f"killed {name}")


def test_two_tasks_that_find_their_chord_complete_send_one_body(shop, name):
    """The first has been counted, and sends its outcome again while the second is about to clean up the chord."""
    first = step(shop, f"{name} first", hold=f"{name} go", pause_at="task_postrun")
    last = step(shop, name, hold=f"paused {name} first", pause_at="after_task_publish")
    results = chord([first, last], step(shop, f"{name} next")).delay().parent
    shop.app.note(f"{name} go")
    shop.until_noted(f"paused {name}")
    kill(shop.notes(f"{name} first")[0]["pid"])
    # Celery 5.7 has locked the chord, so there the job waits.
    until(lambda: getattr(shop.jobs.get(results[0].id), "attempt", 3) >= 3, "the outcome is sent again or postponed")
    shop.app.note(f"resume {name}")
    assert runs(shop, name) == (1, 1, 0)


def test_frozen_chord_can_be_applied_again(shop, name):
    frozen = chord([step(shop, name)], step(shop, f"{name} next"))
    frozen.freeze()
    for count in (1, 2):
        frozen.tasks.tasks[0].kwargs["hold"] = f"{name} go {count}"
        frozen.delay()
        shop.app.note(f"{name} go {count}")
        assert runs(shop, name) == (count, count, 0)


@pytest.mark.parametrize("end", ["return", "raise", "retry", "retry elsewhere", "replace"])
def test_worker_that_lost_its_job_sends_nothing(shop, name, end):
    result = send_order(shop, name, end=end, hold=f"{name} go")
    shop.until_noted(name)
    take_away(shop, result)
    shop.until_noted(f"{name} undo")
    fenced = shop.jobs.store.stats("celery").totals["fenced"]
    shop.app.note(f"{name} go")
    until(lambda: shop.jobs.store.stats("celery").totals["fenced"] > fenced, "the first worker has ended its run")
    assert (runs(shop, name), shop.notes(f"{name} replacement")) == ((1, 0, 1), [])
    assert isinstance(result.result, exceptions.WorkerLostError)


def test_task_that_was_lost_runs_when_requeued(shop, name):
    result = send_order(shop, name, kill_at="task")
    assert runs(shop, name) == (1, 0, 1)
    shop.jobs.requeue(result.id)
    assert runs(shop, name) == (2, 1, 1)


@pytest.mark.parametrize(("end", "expected"), [("return", (1, 1, 0)), ("raise", (1, 0, 1))])
def test_outcome_waits_for_the_result_backend(shop, name, end, expected):
    options = {"link": step(shop, f"{name} next"), "link_error": undo(shop, f"{name} undo")}
    result = step(shop, name, end=end).apply_async(task_id=f"outage-{name}", **options)
    assert runs(shop, name) == expected
    assert result.state == ("SUCCESS" if end == "return" else "FAILURE")


def test_error_in_on_success_does_not_call_the_errback(shop, name):
    send_order(shop, name, "step_with_broken_hook")
    assert runs(shop, name) == (1, 1, 0)


def test_hard_limit_calls_the_errback_once(shop):
    result = shop.task("blocked").apply_async(time_limit=0.2, link_error=shop.task("errback").s())
    shop.job(result, "dead")
    assert shop.notes(result.id)[1:] == ["TimeLimitExceeded"]


@pytest.mark.process
def test_crash_does_not_repeat_prefetched_tasks_that_had_finished(site):
    add_faults(site)
    members = [step(site, f"row {n}", "late_step", kill_at="task" if n % 20 == 19 else None) for n in range(60)]
    chord(members, step(site, "body")).delay()
    with site.pool("-n", "1"):
        [body] = site.until_noted("body")
    assert [row for row, _ in body["value"][0]] == [f"row {n}" for n in range(60)]
    assert [len(site.notes(f"row {n}")) for n in range(60)] == [2 if n % 20 == 19 else 1 for n in range(60)]


@pytest.mark.process
def test_success_is_sent_although_the_job_dies_of_its_crash(site):
    add_faults(site)
    result = send_order(site, "order", kill_at="before_task_publish")
    with site.pool("-n", "1", "--max-crashes", "1"):
        until(result.ready, "the task has a result")
        assert (runs(site, "order"), result.state, site.job(result, "dead").reason) == ((1, 1, 0), "SUCCESS", "poison")


@pytest.mark.process
def test_time_limit_on_a_thread_does_not_start_its_neighbours_twice(site):
    # The attempt that reports the timeout has the same limit. On a busy machine it would be killed too.
    add_faults(site, FIRST_ATTEMPT_LIMITS)
    early, _ = send_order(site, "early", hold="go"), send_order(site, "late", "late_step", hold="go")
    with site.pool("-n", "1", "--threads", "-c", "4"):
        site.until_noted("early"), site.until_noted("late")
        site.job(site.task("blocked").apply_async(time_limit=0.2), "dead")
        site.app.note("go")
        assert (runs(site, "early"), runs(site, "late")) == ((1, 0, 1), (2, 1, 0))
    assert isinstance(early.result, exceptions.WorkerLostError)


HANGING_RECEIVER = """
import threading
from celery import signals

signals.task_failure.connect(lambda **_: threading.Event().wait(), weak=False)
"""


@pytest.mark.process
def test_receiver_that_outlasts_the_time_limit_does_not_kill_workers_forever(site):
    add_faults(site, HANGING_RECEIVER)
    result = site.task("blocked").apply_async(time_limit=0.5)
    with site.pool("-n", "1", "--threads", "-c", "4"):
        site.job(result, "dead")
    assert isinstance(result.result, exceptions.TimeLimitExceeded)


@pytest.mark.parametrize(
    ("kind", "claims", "uncounted", "expected"),
    [
        ("Retry", 2, 0, ({"args": [1]}, None)),
        ("WorkerCrashed", 2, 0, ({"args": [1]}, 5.0)),
        ("KeyError", 3, 2, ({}, None)),
    ],
    ids=["retried", "crashed after the retry", "requeued"],
)
def test_retry_saved_by_0_3_0_continues(kind, claims, uncounted, expected):
    error = {"kind": kind, "error": "", "attempt": 1, "at_ms": 1} | ({} if uncounted else {"delay_ms": 0})
    cursor = {"token": 1, "due": 5.0, "changes": {"args": [1]}}
    job = Job("id", "celery", "task", State.ACTIVE, claims, 0, 0, forgiven=uncounted, errors=(error,), cursor=cursor)
    checkpoint = TaskCheckpoint.of(job)
    assert (checkpoint.changes, checkpoint.retry_due) == expected
