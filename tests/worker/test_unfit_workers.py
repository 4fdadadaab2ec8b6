"""Jobs and settings that damage a worker must not restart it forever, or harm later jobs."""

import signal

import pytest

from batchq.cli import main
from tests.support.pools import on_redis, on_spool
from tests.support.rig import freeze

both_workers = pytest.mark.parametrize("flags", [(), ("-c", "2", "--threads")], ids=["sync", "concurrent"])

APP = """
import asyncio
from concurrent.futures import ThreadPoolExecutor
from batchq.worker.session import WorkerSession

executor = ThreadPoolExecutor(1)


@app.on_worker_start
def start_background_threads():
    executor.submit(int).result()
    threading.Thread(target=time.sleep, args=[600]).start()


@app.job(backoff=[0])
def run(code):
    note("S")
    exec(code)


@app.job(timeout=0.2, max_attempts=1)
async def overrun(code):
    exec(code)
    note("S")
    await asyncio.sleep(600)


def die_at_acknowledgement():
    complete = WorkerSession._complete

    def fatal(self, queue, outcomes, call):
        if outcomes:
            os.kill(os.getpid(), signal.SIGKILL)
        return complete(self, queue, outcomes, call)

    WorkerSession._complete = fatal
"""


@pytest.mark.slow_variants("concurrent")
@both_workers
def test_death_after_the_handler_returns_counts_as_a_crash(rig, flags):
    rig.app(APP)
    rig.start("--max-crashes", "2", *flags)
    for n, code in enumerate(["os.closerange(3, 1024)", "die_at_acknowledgement()"], 1):
        rig.enqueue_many("run", [("",)] * 4)
        rig.until_counts(done=4 * n)
        job = rig.enqueue("run", code)
        totals = rig.until_counts(dead=n).totals
        assert (rig.job(job).reason, len(rig.ledger.starts(job))) == ("poison", 2)
        assert (totals["crashed"], totals["lost"]) == (2 * n, 0)


@on_redis
def test_closed_descriptors_are_noticed_after_their_numbers_are_reused(rig):
    rig.app(APP)
    job = rig.enqueue("run", "os.closerange(3, 1024); [os.pipe() for _ in range(32)]", max_attempts=1)
    rig.run_burst()
    assert "closed its file descriptors" in rig.job(job).errors[0]["error"]


def test_job_that_kills_workers_before_its_handler_starts_dies(rig):
    rig.app("@app.job(limit=1, key=lambda: os._exit(9), backoff=[0])\ndef work(): pass")
    job = rig.enqueue("work")
    rig.run_burst("--max-lost", "2")
    assert (rig.job(job).reason, rig.job(job).lost) == ("poison", 2)
    assert "the handler had not started" in rig.job(job).errors[0]["error"]


@on_spool
def test_prefetched_jobs_are_not_blamed_for_closed_descriptors(rig):
    rig.app(APP)
    jobs = rig.enqueue_many("run", [("os.closerange(3, 1024)" if n == 20 else "",) for n in range(40)], max_attempts=1)
    rig.run_burst()
    assert rig.stats().totals["completed"] == 39
    assert "closed its file descriptors" in rig.job(jobs[20]).errors[0]["error"]


@pytest.mark.slow_variants("sync")
@on_redis
@both_workers
def test_worker_is_replaced_after_closed_streams_or_leftover_threads(rig, flags):
    rig.app(APP)
    pool = rig.start(*flags)
    for handler, code, replaced in [
        ("overrun", "", False),
        ("overrun", "threading.Thread(target=time.sleep, args=[600]).start()", True),
        ("overrun", "executor.submit(time.sleep, 600)", True),
        ("run", "sys.stdout.close()", True),
        ("run", "sys.stderr.close()", True),
        ("run", "os.close(1)", True),
    ]:
        before = len(pool.lines("recycled"))
        # A suspended master cannot time the job out before its code has run.
        freeze(pool.pid)
        first = rig.until_started(rig.enqueue(handler, code))
        pool.send(signal.SIGCONT)
        rig.until_counts(active=0)
        second = rig.until_started(rig.enqueue("run", "print('ok')"))
        assert (first != second, len(pool.lines("recycled")) - before) == (replaced, replaced), code
    assert rig.until_counts(done=9, dead=3).totals["crashed"] == 0


@on_spool
def test_worker_that_never_boots_fails_ping_until_a_reload_fixes_it(rig, capsys):
    rig.app("@app.on_worker_start\ndef stuck_here():\n    open('stuck', 'w').close()\n    time.sleep(600)")
    pid_file = ["--pid-file", str(rig.folder / "pid")]
    pool = rig.start("--boot-timeout", "200ms", *pid_file)
    rig.until(lambda: (rig.folder / "stuck").exists() and pool.lines("stack"), "the worker is reported")
    assert len(pool.lines("boot_timed_out")) == 1
    assert main(["ping", *pid_file]) == 1
    assert "has not finished booting" in capsys.readouterr().err
    rig.app("")
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("reloaded") and main(["ping", *pid_file]) == 0, "ping succeeds")
    assert pool.stop() == 0


@pytest.mark.slow_variants("flags1|flags2")
@on_spool
@pytest.mark.parametrize(
    ("hook", "flags", "code", "message"),
    [
        ("pass", ["--max-rss", "2MiB"], 2, "max_rss is 2 MiB"),
        ("pass", ["--max-rss-hard", "2MiB", "--no-preload"], 2, "max_rss_hard is 2 MiB"),
        ("app.model = b'x' * (80 << 20)", ["--max-rss-hard", "80MiB"], 3, "max_rss_hard"),
        ("os._exit(0)", [], 3, "workers_cant_start"),
    ],
)
def test_pool_exits_if_no_worker_can_boot(rig, hook, flags, code, message):
    rig.app(f"@app.on_worker_start\ndef hook(): {hook}")
    pool = rig.start(*flags, n=5, ready=False)
    assert pool.wait() == code
    assert message in pool.log()
