"""Tests for the shipped unit file under a real systemd."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import batchq
from tests.support.pools import url_of
from tests.support.rig import Rig, opened
from tests.support.servers import Servers
from tests.support.startup import python_path
from tests.support.systemd import Systemd, systemd, why_not

UNIT = Path(__file__).parents[2] / "deploy" / "batchq.service"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_not()), reason=f"cannot start systemd: {why_not()}"),
]

APP = """
@app.job
def work():
    note("S")
    note("E")


@app.job
def long():
    note("S")
    if current_job().token == 1:
        time.sleep(3600)
    note("E")


@app.job(backoff=fixed(0.1))
def dies():
    if current_job().token == 1:
        os.kill(os.getpid(), signal.SIGKILL)


@app.job
def calls():
    subprocess.run(["sh", "-c", "touch calls.up; sleep 1"], check=True)
    note("E")
"""


class Service:
    """The unit as shipped, with this checkout's program and the rig's app."""

    def __init__(self, rig: Rig, manager: Systemd) -> None:
        self._manager = manager
        self.name = f"batchq-test-{rig.mark}.service"
        program = f"{sys.executable} -m batchq"
        text = UNIT.read_text().replace(
            "/srv/app/.venv/bin/python -m batchq start app.tasks:app", f"{program} start app:app -n 2"
        )
        text = text.replace("/srv/app/.venv/bin/batchq", program).replace("WorkingDirectory=/srv/app", "")
        text = re.sub(r"^(User|EnvironmentFile|Documentation)=.*\n", "", text, flags=re.MULTILINE)
        text = text.replace("RuntimeDirectory=batchq", f"RuntimeDirectory=batchq-test-{rig.mark}")
        text = text.replace("/run/batchq/", f"/run/batchq-test-{rig.mark}/").replace("RestartSec=5", "RestartSec=100ms")
        text = re.sub(r"^StateDirectory=.*\n", "", text, flags=re.MULTILINE)
        mine = {key: value for key, value in rig.env().items() if key.startswith("BATCHQ_") or key == "LEDGER"}
        mine["PYTHONPATH"] = python_path(Path(batchq.__file__).parents[1])
        lines = [f"WorkingDirectory={rig.folder}", *(f'Environment="{key}={value}"' for key, value in mine.items())]
        (manager.units / self.name).write_text(text.replace("[Service]", "\n".join(["[Service]", *lines])))
        assert manager.ctl("daemon-reload").returncode == 0

    def run(self, *args: str) -> None:
        """Run a systemctl command on this unit, and assert that it succeeds."""
        done = self._manager.ctl(*args, self.name)
        assert done.returncode == 0, f"systemctl {' '.join(args)}: {done.stderr}"

    def refuses(self, *args: str) -> bool:
        return self._manager.ctl(*args, self.name).returncode != 0

    def show(self, name: str) -> str:
        """Return a property of the unit."""
        return self._manager.ctl("show", "-P", name, self.name).stdout.strip()

    @property
    def pid(self) -> int:
        """The master's pid, as systemd sees it."""
        return int(self.show("MainPID"))

    def is_active(self) -> bool:
        return self.show("ActiveState") == "active"


@pytest.fixture
def rig(tmp_path: Path, prefix: str, servers: Servers) -> Iterator[Rig]:
    """A rig on a spool, because the unit has no network."""
    with opened(tmp_path, "spool", url_of("spool", tmp_path, servers), prefix) as made:
        made.app(APP)
        yield made


@pytest.fixture
def service(rig: Rig) -> Iterator[Service]:
    with systemd(rig.folder, rig.mark) as manager:
        yield Service(rig, manager)


def test_unit_starts_reloads_restarts_and_stops(rig: Rig, service: Service) -> None:
    service.run("start")
    assert service.is_active()
    assert rig.store.leases("default").ends, "it is up before a worker is"
    rig.enqueue("work")
    rig.until_counts(done=1)
    rig.until(lambda: service.show("StatusText").startswith("running, 2 workers"), "the unit reports its status")
    first = service.pid
    service.run("reload")
    assert service.pid == first
    (rig.folder / "app.py").write_text("nonsense(")
    assert service.refuses("reload")
    assert service.is_active()
    rig.app(APP)
    # The worker is killed as if it had run out of memory.
    rig.enqueue("dies")
    rig.until_counts(done=2, crashed=1)
    assert service.pid == first
    assert service.show("NRestarts") == "0"
    job = rig.enqueue("long")
    rig.until_started(job)
    service.run("kill", "-s", "KILL", "--kill-whom=main")
    rig.until(lambda: service.pid not in (0, first) and service.is_active(), "the unit has restarted")
    rig.until_counts(done=3, lost=1)
    assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 1]
    service.run("stop")
    assert service.show("Result") == "success"
    rig.until_clean()
    assert not rig.store.leases("default").ends


def test_stopping_the_unit_lets_a_job_and_its_subprocess_finish(rig: Rig, service: Service) -> None:
    """systemd must send SIGTERM only to the master."""
    service.run("start")
    rig.enqueue("calls")
    rig.until((rig.folder / "calls.up").exists, "the subprocess is running")
    service.run("stop")
    assert service.show("Result") == "success"
    assert len(rig.ledger.ends()) == 1
    totals = rig.stats().totals
    assert (totals["completed"], totals["released"]) == (1, 0)
