"""The job details that `batchq show` prints."""

import re

import pytest

from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.job import Retried, pack_error
from tests.support.commands import JobFactory, Run
from tests.support.waiting import until


def test_show_lists_the_latest_failed_attempts(run: Run, scene: JobFactory) -> None:
    worker, claim = scene.active("j")
    for attempt in range(1, 8):
        at = scene.store.now_ms()
        error = pack_error(
            "ValueError", f"no {attempt}", attempt=attempt, at_ms=at, started_ms=at - 1500, delay_ms=2500, worker=worker
        )
        last = attempt == 7
        scene.store.acknowledge("default", worker, [Retried(claim, 0, 7 if last else 99, error)])
        if not last:
            # Due in the next millisecond.
            [claim] = until(lambda: scene.store.claim("default", worker, 1, 0).claims, "the retry is due")
    history = run("show", "j").ended(0).out.partition("ATTEMPT")[2].splitlines()[1:6]
    assert [line.split()[0] for line in history] == ["3", "4", "5", "6", "7"]
    assert all("1.5s" in line and " host " in line for line in history)
    assert ["2.5s later" in line for line in history] == [True, True, True, True, False]


def test_show_prints_state_arguments_errors_and_result(run: Run, scene: JobFactory) -> None:
    scene.dead("d", error="boom")
    out = run("show", "d").ended(0).out
    for text in ("state", "dead", "buried", '["x"]', "ATTEMPT", "boom"):
        assert text in out
    shown = run("show", "d", "--json").ended(0).json
    assert shown["errors"][0]["kind"] == "ValueError"
    scene.completed("c")
    assert run("show", "c", "--json").ended(0).json["result"] == {"sent": 1}


@pytest.mark.parametrize("job_id", ["nope", "", "a b", "x" * 5000, "\x1b[31m", "a\nb", "*"])
@pytest.mark.parametrize("more", [(), ("--json",)])
def test_unknown_job_exits_with_1(run: Run, scene: JobFactory, job_id: str, more: tuple[str, ...]) -> None:
    scene.pending("p")
    done = run("show", job_id, *more).refused(1, "not in any queue")
    assert "\x1b" not in done.err


def test_queue_option_limits_the_lookup(run: Run, scene: JobFactory) -> None:
    scene.pending("p", "mail")
    run("show", "p", "-q", "mail").ended(0)
    run("show", "p", "-q", "default").ended(1, "not in queue default")


def test_job_behind_an_open_circuit_shows_the_cause_and_no_due_time(run, scene):
    worker, claim = scene.active("held")
    scene.store.trip("default", "api", 3_600_000)
    scene.store.admit("default", worker, [Admission(claim, (LimiterSpec("api", threshold=1, reset_ms=1000),))])
    assert "Its circuit is open for another" in run("jobs").ended(0).out
    shown = dict(line.split("  ", 1) for line in run("show", "held").ended(0).out.splitlines())
    assert [shown[name].strip() for name in ("limit", "attempts", "next step")] == [
        "api",
        "0",
        "batchq limits -q default",
    ]
    assert not shown.keys() & {"due", "fire", "attempt", "forgiven"}
    shown = run("show", "held", "--json").ended(0).json
    assert (shown["waiting"]["cause"], shown["waiting"]["due_ms"], shown["forgiven"]) == ("circuit", None, 1)
    assert "1 behind limits for" in run("status").ended(0).out


def test_a_finished_job_is_shown_with_its_attempts_and_log(run, here):
    (here / "shop.py").write_text(
        "import logging\n"
        "from batchq import App, current_job, fixed\n"
        "app = App()\n"
        "@app.job(name='charge', backoff=fixed(0.01))\n"
        "def charge(order):\n"
        "    logging.getLogger('shop').warning('try %d', current_job().attempt)\n"
        "    assert current_job().attempt == 2, 'declined'\n"
    )
    for job_id in ("order-7", "order-70"):
        run("enqueue", "charge", "--args", "[7]", "--id", job_id).ended(0)
    run("start", "shop:app", "--burst", "-n", "1").ended(0)
    out = run("show", "order-7").ended(0).out
    assert re.search(r"state +completed.*attempt 1: retried.*declined.*try 1.*attempt 2: completed.*try 2", out, re.S)
    shown = run("show", "order-7", "--json").ended(0).json
    assert (shown["state"], [one["outcome"] for one in shown["runs"]]) == ("completed", ["retried", "completed"])
    run("show", "order").ended(1, "nor in the history", "batchq runs --search order")
    run("runs", "evt 3").ended(0, "batchq runs --search 'evt 3'")
    run("runs", "--search", "evt-3").ended(0, "batchq jobs --search")
    run("show", "order").ended(1, "nor in the history")
