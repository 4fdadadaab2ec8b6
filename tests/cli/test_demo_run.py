"""`batchq demo` end to end, with real workers on both stores."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest
import redis

from batchq.cli.demo import summary, workspace
from tests.support.commands import Run, environment
from tests.support.servers import Server, free_port
from tests.support.waiting import DEADLINE_S, until


def _environment(tmp: Path) -> dict[str, str]:
    # The user's own settings and proxy must reach neither the demo nor its workers.
    settings = {"BATCHQ_MAX_ATTEMPTS": "1", "BATCHQ_MAX_PENDING": "10"}
    proxy = {"http_proxy": f"http://127.0.0.1:{free_port()}", "no_proxy": ""}
    return os.environ | settings | proxy | {"TMPDIR": str(tmp)}


def _batchq(tmp: Path, *args: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "batchq", *args],
        capture_output=True,
        text=True,
        timeout=2 * DEADLINE_S,
        cwd=cwd or tmp,
        env=_environment(tmp),
        check=False,
    )


def _demo(tmp: Path, *args: str) -> dict[str, Any]:
    """Run the demo, check that it succeeds, and return its JSON summary."""
    done = _batchq(tmp, "demo", "--json", *args)
    assert done.returncode == 0, done
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def _check(found: dict[str, Any]) -> None:
    """Recompute the totals instead of relying on the demo's own verdict."""
    assert found["ok"] is True
    assert found["faults"] == []
    assert found["unaccounted"] == 0
    assert len(found["checks"]) > 10
    assert all(check["counted"] == check["expected"] for check in found["checks"])
    for kind in found["kinds"].values():
        assert kind["enqueued"] == kind["completed"] + kind["dead"]
    for name, total in found["total"].items():
        assert total == sum(kind[name] for kind in found["kinds"].values())
    kinds = found["kinds"]
    assert kinds["import"]["completed"] == 5000
    assert kinds["webhooks"]["retried"] >= 50
    assert kinds["failing"]["dead"] == kinds["failing"]["enqueued"]
    assert kinds["crashing"]["crashed"] >= 10
    assert kinds["crashing"]["dead"] == 1
    assert kinds["tenants"]["completed"] == 305
    # Its value depends on how the eight workers are scheduled. A test with one worker checks it exactly.
    assert found["noisy_first"] is not None
    assert found["reasons"] == {"buried": 1, "max_attempts": 5, "poison": 1}
    # Delayed jobs do not start early.
    assert found["late_ms"]["median"] >= 0


@pytest.mark.slow  # The gate runs this command as a step of its own.
@pytest.mark.process
def test_demo_on_a_temporary_spool_succeeds_and_leaves_no_files(tmp_path: Path) -> None:
    done = _batchq(tmp_path, "demo")
    assert done.returncode == 0, done
    assert "All totals match." in done.stdout
    assert "FAIL" not in done.stdout
    assert "Next: " in done.stdout
    assert "import 5000/5000" in done.stderr
    assert "Traceback" not in done.stdout + done.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.process
def test_demo_on_redis_succeeds_and_removes_only_its_own_keys(tmp_path: Path, own_server: Server) -> None:
    """On a shared server, a thread that an earlier test left behind could add a key."""
    with redis.Redis.from_url(own_server.url) as client:
        client.set("demo:of-somebody-else", "1")
        _check(_demo(tmp_path, "--url", own_server.url))
        assert set(client.scan_iter()) == {b"demo:of-somebody-else"}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.process
def test_kept_store_works_with_commands_run_in_its_folder(tmp_path: Path) -> None:
    found = _demo(tmp_path, "--keep", "--seed", "1")
    _check(found)
    folder = Path(found["kept"])
    assert folder.parent == tmp_path
    listed = _batchq(tmp_path, "jobs", "--state", "dead", "--json", cwd=folder)
    dead = [json.loads(line) for line in listed.stdout.splitlines()]
    assert sorted(job["reason"] for job in dead) == ["buried", *["max_attempts"] * 5, "poison"]
    assert _batchq(tmp_path, "requeue", "--all", cwd=folder).returncode == 0
    assert _batchq(tmp_path, "start", "-n", "2", "--burst", cwd=folder).returncode == 0
    again = _batchq(tmp_path, "jobs", "--state", "dead", "--json", cwd=folder)
    assert len(again.stdout.splitlines()) == 7


def test_quiet_tenants_wait_for_only_one_job_of_the_noisy_tenant(here: Path, any_url: str, run: Run) -> None:
    """With one worker, jobs start in the order of their claims. With more, any worker can stall between the two."""
    enqueue = (
        "from pathlib import Path; from batchq.cli.demo import plan; "
        "planned = plan.draw(1); plan.prepare(planned, Path()); plan.enqueue(planned, Path(), 'unused')"
    )
    env = environment(BATCHQ_URL=any_url)
    subprocess.run([sys.executable, "-c", enqueue], cwd=here, env=env, timeout=2 * DEADLINE_S, check=True)
    run("start", workspace.APP, "-n", "1", "-q", "tenants", "--burst", "--url", any_url).ended(0)
    assert summary._noisy_first(here) == 1


@pytest.mark.process
def test_unreachable_server_exits_with_4(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONPATH")  # The demo ignores the user's settings, so use its real timeouts.
    done = _batchq(tmp_path, "demo", "--url", f"redis://127.0.0.1:{free_port()}/0")
    assert done.returncode == 4, done
    assert "Traceback" not in done.stderr
    assert list(tmp_path.iterdir()) == []


@contextmanager
def _started(tmp: Path) -> Iterator[tuple[subprocess.Popen[str], psutil.Process]]:
    """Start the demo, and yield its process and its pool's master once the workers are running."""
    with subprocess.Popen(
        [sys.executable, "-m", "batchq", "demo", "--json"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        cwd=tmp,
        env=_environment(tmp),
    ) as demo:
        try:
            yield demo, _wait_for_pool(demo)
        finally:
            if demo.poll() is None:
                demo.kill()


def _wait_for_pool(demo: subprocess.Popen[str]) -> psutil.Process:
    """Return the master once it has started all its workers."""

    def master() -> psutil.Process | None:
        assert demo.poll() is None, f"no pool: {demo.communicate()}"
        return next((child for child in psutil.Process(demo.pid).children() if len(child.children()) >= 8), None)

    return until(master, "the demo's pool has started")


def _have_exited(processes: list[psutil.Process]) -> bool:
    _, alive = psutil.wait_procs(processes, timeout=2 * DEADLINE_S)
    return not alive


@pytest.mark.process
def test_sigterm_stops_the_workers_and_removes_the_store(tmp_path: Path) -> None:
    with _started(tmp_path) as (demo, master):
        pool = [master, *master.children()]
        demo.send_signal(signal.SIGTERM)
        assert demo.wait(DEADLINE_S) == 128 + signal.SIGTERM
        assert _have_exited(pool)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.process
def test_killed_master_is_reported_and_exits_with_1(tmp_path: Path) -> None:
    with _started(tmp_path) as (demo, master):
        pool = master.children()
        master.kill()
        out, _ = demo.communicate(timeout=DEADLINE_S)
        assert _have_exited(pool)
        assert demo.returncode == 1
    found = json.loads(out)
    assert found["ok"] is False
    assert "the workers' master ended with exit code -9" in found["faults"]
    assert any(fault.startswith("left over: ") for fault in found["faults"])


@pytest.mark.process
@pytest.mark.parametrize("url", ["memory:", "spool:."])
def test_unusable_url_exits_with_2(tmp_path: Path, url: str) -> None:
    done = _batchq(tmp_path, "demo", "--url", url)
    assert done.returncode == 2, done
    assert done.stderr.startswith("batchq: error: url: ")
    assert list(tmp_path.iterdir()) == []
