"""Tests for how `batchq doctor` and `batchq workers` report a stalled pool."""

import os
import signal
from collections.abc import Callable

import pytest

from tests.support.outages import DURABLE
from tests.support.pool_commands import call
from tests.support.rig import Rig, freeze
from tests.support.servers import Server
from tests.support.snippets import FAST_STATUS

APP = """
@app.job
def work(seconds=0.0):
    note("S")
    time.sleep(seconds)
    note("E")
"""


def until_doctor_reports(rig: Rig, code: int, *phrases: str) -> None:
    """Wait until `batchq doctor` exits with this code and reports a problem for each of the phrases."""

    def is_reported() -> bool:
        ran = call(rig, "doctor", "--json", BATCHQ_FALLBACK_EPHEMERAL="1", BATCHQ_ENQUEUE_TIMEOUT="1s")
        found = [one["text"] for one in ran.lines if one["level"] != "ok" and one["about"] != "app"]
        return (
            ran.code == code and len(found) >= len(phrases) and all(message in "; ".join(found) for message in phrases)
        )

    rig.until(is_reported, f"doctor ends with {code} and says {phrases}")


def test_doctor_names_the_cause_of_each_stall_and_passes_after_recovery(
    serve: Callable[..., Server], rig_on: Callable[..., Rig]
) -> None:
    server = serve(*DURABLE)
    rig = rig_on(server)
    rig.app(APP + FAST_STATUS)
    rig.enqueue("work")
    # The same happens while a master is still importing the app.
    until_doctor_reports(rig, 1, "no pool serves queue default, which has 1 job waiting")
    pool = rig.start("--lease", "500ms", "--fallback-ephemeral", "--pid-file", "pool.pid", n=2)
    rig.until_counts(done=1)
    # A paused queue is a warning, not a failure.
    call(rig, "pause", "default").ended(0)
    until_doctor_reports(rig, 0, "default is paused")
    call(rig, "resume", "default").ended(0)
    # The master hangs, so delayed jobs would never be promoted.
    freeze(pool.pid)
    later = rig.enqueue("work", delay_ms=3_600_000)
    until_doctor_reports(rig, 1, "has expired leases")
    pool.send(signal.SIGCONT)
    call(rig, "cancel", later).ended(0)
    until_doctor_reports(rig, 0)
    # The server hangs, and then is killed.
    for act in (lambda: freeze(server.pid), server.kill):
        act()
        until_doctor_reports(rig, 1, "the server")
        ran = call(rig, "status", "--json", BATCHQ_ENQUEUE_TIMEOUT="100ms")
        assert (ran.code, ran.json["store"]["up"]) == (4, False)
    server.start()
    rig.until_started(rig.enqueue("work"))
    # The fallback spool is not a readable directory.
    (rig.folder / "fallback").write_text("")
    until_doctor_reports(rig, 1, "fallback")
    (rig.folder / "fallback").unlink()
    until_doctor_reports(rig, 0)
    assert pool.stop() == 0


@pytest.mark.parametrize("how_many", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_workers_and_doctor_commands_report_stopped_workers(redis_rig: Rig, how_many: int) -> None:
    rig = redis_rig
    rig.app(APP + FAST_STATUS)
    pool = rig.start(n=2)
    for pid in pool.workers()[:how_many]:
        freeze(pid)

    def states() -> set[str]:
        return {one["state"] for one in call(rig, "workers", "--json").lines}

    rig.until(
        lambda: states() == ({"stopped", "idle"} if how_many == 1 else {"stopped"}), "the stopped workers are listed"
    )
    found = [one for one in call(rig, "doctor", "--json").lines if one["about"] == "workers"]
    assert [(one["level"], one["text"][:31]) for one in found] == [
        ("warn" if how_many == 1 else "bad", f"{how_many} of 2 workers are stopped by a")
    ]
    for pid in pool.workers():
        os.kill(pid, signal.SIGCONT)
    rig.until_started(rig.enqueue("work"))
    assert pool.stop() == 0
