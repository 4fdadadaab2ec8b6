"""`batchq status` and `batchq workers`."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from batchq.core.formats.states import TOTALS, unaccounted
from tests.support.commands import BATCHQ, JobFactory, Run, environment
from tests.support.waiting import DEADLINE_S


def test_status_succeeds_on_an_empty_store(run: Run, url: str) -> None:
    assert "nothing was ever enqueued" in run("status").ended(0).out
    found = run("status", "--json").ended(0).json
    assert found["store"]["url"] == url
    assert (found["store"]["kind"], found["store"]["up"]) == ("spool", True)
    assert (found["queues"], found["workers"]) == ({}, [])
    assert set(found["spool"]) == {"path", "files", "jobs", "bad"}


@pytest.mark.parametrize(
    "command", [("status",), ("jobs",), ("show", "x"), ("workers",), ("export", "--state", "dead")]
)
def test_read_only_commands_do_not_create_a_spool(run: Run, tmp_path: Path, command: tuple[str, ...]) -> None:
    home = tmp_path / "home"
    ran = run(*command, env={"BATCHQ_SPOOL": str(home / "spool")})
    assert ran.code in (0, 1), ran
    assert not home.exists()
    assert not (tmp_path / "spool").exists()


@pytest.mark.smoke
def test_status_counts_each_state(run: Run, scene: JobFactory) -> None:
    scene.dead("d")
    scene.completed("c")
    scene.active("a")
    scene.pending("p1")
    scene.pending("p2")
    scene.delayed("z")
    queue = run("status", "--json").ended(0).json["queues"]["default"]
    assert queue["counts"] == {"pending": 2, "delayed": 1, "active": 1, "completed": 1, "dead": 1}
    assert set(queue["totals"]) == set(TOTALS)
    assert unaccounted(queue["counts"], queue["totals"]) == 0
    assert queue["oldest_pending_age_ms"] >= 0
    titles, row = (line.split() for line in run("status").out.splitlines()[-2:])
    assert dict(zip(titles, row, strict=False)) | {"LAG": ""} == {
        "QUEUE": "default",
        "PENDING": "2",
        "DELAYED": "1",
        "ACTIVE": "1",
        "DEAD": "1",
        "KEPT": "1",
        "DONE": "1",
        "LAG": "",
    }


@pytest.mark.process
def test_status_watch_repeats_until_interrupted(here: Path, url: str, scene: JobFactory) -> None:
    scene.pending("p")
    with subprocess.Popen(
        [*BATCHQ, "status", "--watch", "--every", "100ms", "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=here,
        env=environment(BATCHQ_URL=url),
    ) as watch:
        assert watch.stdout is not None
        frames = [json.loads(watch.stdout.readline()) for _ in range(3)]
        watch.send_signal(signal.SIGINT)
        _, err = watch.communicate(timeout=DEADLINE_S)
    assert [frame["queues"]["default"]["counts"]["pending"] for frame in frames] == [1, 1, 1]
    assert watch.returncode == 130
    assert "Traceback" not in err


@pytest.mark.process
def test_status_watch_exits_quietly_when_its_pipe_is_closed(here: Path, url: str) -> None:
    with subprocess.Popen(
        [*BATCHQ, "status", "--watch", "--every", "100ms", "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=here,
        env=environment(BATCHQ_URL=url),
    ) as watch:
        assert watch.stdout is not None
        assert watch.stderr is not None
        watch.stdout.readline()
        watch.stdout.close()
        assert watch.wait(timeout=DEADLINE_S) == 0
        assert watch.stderr.read() == ""


def test_workers_lists_what_the_masters_published(run: Run, scene: JobFactory) -> None:
    run("workers").ended(0, "no master is running")
    assert run("workers", "--json").ended(0).out == ""
    busy = {
        "id": "w1",
        "host": "h",
        "pid": 7,
        "state": "busy",
        "job": "j1",
        "handler": "deliver",
        "queue": "q",
        "running_ms": 61_000,
        "rss": 1 << 20,
    }
    idle = {"id": "w2", "host": "h", "pid": 8, "state": "idle", "job": "", "queue": "", "running_ms": 0, "rss": 0}
    scene.store.publish("m", {"workers": [busy, idle]}, 60_000)
    assert run("workers", "--json").ended(0).lines == [busy, idle]
    rows = [line.split() for line in run("workers").ended(0).out.splitlines()]
    assert rows[1] == ["w1", "h", "7", "busy", "q", "deliver", "j1", "1m1s", "1MiB"]
    assert rows[2] == ["w2", "h", "8", "idle", "-", "-", "-", "-", "-"]
    assert "2 on 1 host: 1 busy, 1 idle" in run("status").ended(0).out
