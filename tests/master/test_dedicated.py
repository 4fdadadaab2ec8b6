"""Real pools with dedicated workers: who runs what, reloads that change the table, and groups that cannot boot."""

import json
import os
import signal
import subprocess
import sys

import pytest

from batchq.master.control import NoControl, ask
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Pool, kill
from tests.support.snippets import FAST_STATUS, HELD, override
from tests.support.waiting import let_pass

APP = (
    HELD
    + FAST_STATUS
    + override("batchq.master.group", MAX_BOOT_WAIT_S=0.1)
    + """
import asyncio, glob
from batchq.master.control import ask


@app.job(queue="mail")
def send():
    note("S")


@app.job(queue="hooks", backoff=[0])
async def deliver(name="release"):
    note("S")
    while not os.path.exists(name):
        await asyncio.sleep(0.01)
    note("E")


@app.on_worker_start
def connect():
    if os.path.exists("broken"):
        workers = ask(glob.glob("pid*.sock")[0], {"do": "status"}, 30)["workers"]
        if any(one["pid"] == os.getpid() and one.get("dedicated") == "hooks" for one in workers):
            raise OSError("the receiver is down")
"""
)
TABLE = "{ mail = {}, hooks = { concurrency = 20 } }"


class Service:
    """A pool whose settings are in pyproject.toml."""

    def __init__(self, rig, table=TABLE, *flags, more="", source=""):
        self.rig = rig
        self._more = more
        rig.app(APP + source)
        self.configure(table)
        self.pool = Pool(rig, flags, rig.env())
        rig.pools.append(self.pool)

    def configure(self, table):
        text = f'[tool.batchq]\napp = "app:app"\npid_file = "pid"\nprocesses = 1\ndedicated = {table}\n{self._more}'
        (self.rig.folder / "pyproject.toml").write_text(text)

    def workers(self):
        sockets = list(self.rig.folder.glob("pid*.sock"))
        try:
            return ask(str(sockets[0]), {"do": "status"}, 30)["workers"] if sockets else []
        except NoControl:
            # The socket's file exists a moment before the master listens on it.
            return []

    def until_groups(self, *names):
        """Wait until exactly these workers are up and staying. Return the pid of one in each group."""

        def found():
            assert self.pool.process.poll() is None
            up = [one for one in self.workers() if one["state"] in ("idle", "busy")]
            if sorted(one.get("dedicated", "main") for one in up) != sorted(names):
                return None
            return {one.get("dedicated", "main"): one["pid"] for one in up}

        return self.rig.until(found, f"the workers are {names}")

    def command(self, *words):
        command = [sys.executable, "-m", "batchq", *words]
        return subprocess.run(command, cwd=self.rig.folder, env=self.rig.env(), capture_output=True, text=True)

    def reload(self, table):
        before = len(self.pool.lines("reloaded"))
        self.configure(table)
        self.pool.send(signal.SIGHUP)
        self.rig.until(lambda: len(self.pool.lines("reloaded")) > before, "the pool has reloaded")


def test_each_group_runs_only_its_own_queues(rig):
    service = Service(rig)
    pids = service.until_groups("main", "mail", "hooks")
    long, waiting = rig.enqueue_many("held", [()] * 2)
    assert rig.until_started(long) == pids["main"]
    assert rig.until_started(rig.enqueue("send", queue="mail")) == pids["mail"]
    assert {rig.until_started(job) for job in rig.enqueue_many("deliver", [()] * 5, "hooks")} == {pids["hooks"]}
    assert [service.pool.registered(queue) for queue in ("default", "mail")] == [[pids["main"]], [pids["mail"]]]

    slots = "main workers 1 of 1, hooks 5 of 20, mail 0 of 1"
    rig.until(lambda: slots in " ".join(service.command("status").stdout.split()), "status counts each group")
    reported = map(json.loads, service.command("workers", "--json").stdout.splitlines())
    assert {(one.get("dedicated"), one.get("concurrency")) for one in reported} == {
        (None, None),
        ("mail", 1),
        ("hooks", 20),
    }
    assert not rig.ledger.starts(waiting)

    service.pool.send(signal.SIGTTIN)
    service.until_groups("main", "main", "mail", "hooks")
    rig.until_started(waiting)
    rig.release()
    assert service.pool.stop() == 0


@on_spool
def test_skipped_entries_are_logged_and_their_jobs_stay(rig):
    rig.enqueue("send", queue="optional")
    service = Service(rig, "{ mial = {}, optional = {}, hooks = {} }", "--burst", "-q", "default,mail")
    assert service.pool.wait() == 0
    [unused] = service.pool.lines("unused_queue")
    assert "queue=mial" in unused
    assert "together with the pool's other queues" in unused
    [hooks, optional] = (line for line in service.pool.log().splitlines() if "dedicated_skipped" in line)
    assert ("info" in hooks.lower(), "queue=hooks" in hooks) == (True, True)
    assert ("warn" in optional.lower(), "queue=optional waiting=1" in optional) == (True, True)
    assert rig.stats("optional").counts["pending"] == 1


@on_spool
def test_status_and_doctor_name_the_skipped_entry_of_a_waiting_queue(rig):
    # The commands do not know the pool's flags.
    service = Service(rig, "{}", "--dedicated", "bulk")
    service.until_groups("main")
    rig.enqueue("send", queue="bulk")
    for command in ("status", "doctor"):
        rig.until(
            lambda command=command: "skips its dedicated entry" in " ".join(service.command(command).stdout.split()),
            f"{command} names the entry",
        )


MAPS = """
@app.job(result=True{})
def square(number):
    return number * number


@app.job(max_attempts=1)
def total():
    assert sum(square.map(range(5))) == 30
    note("E")
"""


@on_spool
def test_advice_for_a_map_over_the_jobs_own_queue_works(rig):
    service = Service(rig, "{}", source=MAPS.format(""))
    refused = rig.enqueue("total")
    [error] = rig.until(lambda: rig.job(refused).errors, "the map is refused")
    assert "Give square another queue with @app.job(queue=...). Add it to `dedicated`" in error["error"]
    rig.app(APP + MAPS.format(", queue='parts'"))
    service.reload("{ parts = {} }")
    job = rig.enqueue("total")
    rig.until(lambda: rig.ledger.ends(job), "the map has returned")


@on_spool
def test_pool_without_main_workers_cannot_be_resized(rig):
    service = Service(rig, TABLE, "-q", "mail,hooks")
    service.until_groups("mail", "hooks")
    service.pool.send(signal.SIGTTIN)
    rig.until(lambda: service.pool.lines("not_resized"), "the signal is refused")
    assert len(service.workers()) == 2


def test_reload_changes_the_table_during_long_jobs(rig):
    service = Service(rig, more='lease = "5s"')
    old = service.until_groups("main", "mail", "hooks")["hooks"]
    jobs = rig.enqueue_many("deliver", [()] * 2, "hooks")
    assert {rig.until_started(job) for job in jobs} == {old}

    service.configure("{ mail = { concurrency = 5 } }")
    service.pool.send(signal.SIGHUP)
    [refusal] = rig.until(lambda: service.pool.lines("reload_failed"), "the bad table is refused")
    assert "thread-safe" in refusal

    service.reload("{ mail = { processes = 2 } }")
    [worker] = (one["id"] for one in service.workers() if one["pid"] == old)
    end_ms = rig.store.leases("hooks").ends[worker]
    rig.until(lambda: rig.store.leases("hooks").ends[worker] != end_ms, "the new master renews the old worker's lease")
    assert len(rig.ledger.starts()) == 2

    kill(old)
    main = service.until_groups("main", "mail", "mail")["main"]
    rig.release()
    assert {rig.until_started(job, 2) for job in jobs} == {main}
    rig.until_counts("hooks", done=2)
    assert service.pool.stop() == 0


@on_spool
def test_start_fails_if_one_group_cannot_boot(rig):
    rig.release("broken")
    service = Service(rig)
    assert service.pool.wait() == 3
    assert "dedicated=hooks" in service.pool.lines("workers_cant_start")[0]


@on_spool
def test_running_pool_keeps_its_other_groups_while_one_cannot_boot(rig):
    service = Service(rig, more='boot_timeout = "1s"')
    pids = service.until_groups("main", "mail", "hooks")
    rig.release("broken")
    kill(pids["hooks"])
    rig.until(lambda: "No worker for the queue hooks" in service.command("ping").stderr, "ping names the group")
    assert rig.until_started(rig.enqueue("send", queue="mail")) == pids["mail"]
    (rig.folder / "broken").unlink()
    service.until_groups("main", "mail", "hooks")
    assert service.command("ping").returncode == 0


@on_spool
def test_old_workers_serve_a_moved_queue_until_its_group_has_booted(rig):
    service = Service(rig, "{ mail = {} }")
    old = service.until_groups("main", "mail")
    rig.release()
    rig.release("broken")
    service.configure("{ mail = { processes = 4 }, hooks = { concurrency = 20 } }")
    service.pool.send(signal.SIGHUP)
    rig.until(lambda: service.pool.lines("workers_cant_start"), "the new group has failed")
    service.until_groups("main", "main", "mail", "mail")
    assert rig.until_started(rig.enqueue("deliver", queue="hooks")) == old["main"]
    (rig.folder / "broken").unlink()
    rig.until(lambda: set(old.values()).isdisjoint(service.pool.workers()), "the old workers have left")
    service.until_groups("main", "hooks", *["mail"] * 4)


#: While the file `full` exists, the master can have only two workers.
FEW_PROCESSES = """
import psutil
_fork = os.fork

def fork():
    if os.path.exists("full") and sum("guardian" not in " ".join(p.cmdline()) for p in psutil.Process().children()) > 1:
        raise OSError(11, "Resource temporarily unavailable")
    return _fork()

os.fork = fork
""" + override("batchq.master.group", MAX_FORK_WAIT_S=0.1)


@on_spool
def test_every_group_gets_a_worker_before_processes_run_out(rig):
    rig.release("full")
    service = Service(rig, "{ mail = {} }", "-n", "3", source=FEW_PROCESSES)
    rig.until(lambda: len(service.pool.lines("fork_failed")) > 6, "forks keep failing")
    service.until_groups("main", "mail")
    (rig.folder / "full").unlink()
    service.until_groups("main", "main", "main", "mail")


@on_spool
@pytest.mark.slow
def test_idle_dedicated_worker_is_no_stall(rig):
    long, _ = rig.enqueue_many("held", [()] * 2)
    service = Service(rig, TABLE, "--watchdog", "1s")
    rig.until_started(long)
    service.until_groups("main", "mail", "hooks")
    earlier = service.pool.lines("stalled")
    let_pass(3)
    assert service.pool.lines("stalled") == earlier


@on_redis
@pytest.mark.slow
def test_autoscaling_follows_only_the_main_workers_queues(rig):
    service = Service(rig, "{ hooks = {} }", "-n", "1:2")
    rig.enqueue_many("deliver", [()] * 5, "hooks")
    service.until_groups("main", "hooks")
    for job in rig.enqueue_many("held", [()] * 2):
        rig.until_started(job)
    service.until_groups("main", "main", "hooks")
    assert rig.stats("hooks").counts["pending"] == 4


@on_spool
@pytest.mark.slow
def test_autoreload_applies_a_changed_table(rig):
    pytest.importorskip("watchfiles")
    service = Service(rig, "{}", "--autoreload")
    service.until_groups("main")
    service.configure(TABLE)

    def has_noticed():
        # The watcher may still be starting.
        (rig.folder / "other.py").write_text(f"# {os.urandom(4).hex()}")
        return service.pool.lines("reloading")

    rig.until(has_noticed, "a reload begins")
    service.until_groups("main", "mail", "hooks")


@on_spool
def test_app_pool_uses_only_its_own_table(rig):
    rig.app(APP)
    (rig.folder / "pyproject.toml").write_text(f"[tool.batchq]\ndedicated = {TABLE}")
    program = """
from app import app
from tests.support.waiting import until
for own in ({}, {"dedicated": {"mail": {"processes": 2}}}):
    with app.pool(1, **own):
        print(until(app.store.masters, "the pool has published its status")[0]["processes"])
    until(lambda: not app.store.masters(), "the pool has gone")
"""
    env = rig.env(PYTHONPATH=os.pathsep.join(sys.path))
    assert subprocess.check_output([sys.executable, "-c", program], cwd=rig.folder, env=env) == b"1\n3\n"
