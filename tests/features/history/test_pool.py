"""The history of a real pool: log lines, crashes and the handlers' statistics."""

import signal

import pytest

from batchq.features.history.handlers import summaries
from batchq.features.history.queries import RunFilter, find
from tests.support.pools import on_spool

APP = """
import asyncio, logging
log = logging.getLogger("shop")

@app.job(threads=True)
def plain(name):
    for n in range(30):
        print(name, n)
    log.warning("done with %s", name)

@app.job
async def waits(name):
    print(name, "starts")
    await asyncio.sleep(0.01)
    log.warning("done with %s", name)

@app.job(max_attempts=1, threads=True)
def crashes(name):
    os._exit(9)
"""


@pytest.mark.slow_variants("-1$")
@pytest.mark.parametrize("concurrency", ["1", "8"])
def test_pool_records_logs_per_run_and_counts_per_handler(rig, concurrency):
    rig.app(APP)
    for name in "ab":
        rig.enqueue("plain", name)
        rig.enqueue("waits", name)
    rig.run_burst("-c", concurrency, "--release", "v7")
    crashed = rig.enqueue("crashes", "c")
    rig.run_burst("-c", concurrency, "--release", "v7")

    found = {(run.handler, run.args[0]): run for run in find(rig.store, RunFilter())}
    for name in "ab":
        assert found["plain", name].logs == (*(f"{name} {n}" for n in range(11, 30)), f"WARNING done with {name}")
        assert found["waits", name].logs == (f"{name} starts", f"WARNING done with {name}")
        assert found["waits", name].duration_ms >= 9
    run = found["crashes", "c"]
    assert (run.job_id, run.outcome, run.error_kind, run.cpu_ms) == (crashed, "dead", "WorkerCrashed", None)

    report = summaries(rig.store, ["default"], 3_600_000)
    counts = {one.handler: (one.total.count, one.total.failures) for one in report.handlers}
    assert counts == {"plain": (2, 0), "waits": (2, 0), "crashes": (1, 1)}
    assert [one.release for one in report.deployments] == ["v7"]


@on_spool
def test_log_that_goes_to_a_file_is_copied_after_the_applications_filters(rig):
    rig.app(
        APP
        + """
handler = logging.FileHandler("app.log")
handler.addFilter(lambda record: record.args != ("secret",))
logging.getLogger().addHandler(handler)
"""
    )
    rig.enqueue("waits", "a")
    rig.enqueue("waits", "secret")
    rig.run_burst()
    assert [run.logs for run in find(rig.store, RunFilter())] == [("secret starts",), ("a starts", "done with a")]


@on_spool
def test_release_changes_with_the_source(rig):
    for source in (APP, APP, APP + "VERSION = 2"):
        rig.app(source)
        rig.enqueue("plain", "a")
        rig.run_burst()
    [plain] = summaries(rig.store, ["default"], 3_600_000).handlers
    assert [figures.count for figures in plain.releases.values()] == [2, 1]


@pytest.mark.slow_variants("^1")
@on_spool
@pytest.mark.parametrize("concurrency", ["1", "8"])
def test_unterminated_log_lines_are_kept_and_long_lines_are_truncated(rig, concurrency):
    rig.app(
        """
import asyncio

@app.job
async def dots(name):
    print(name, end=" ")
    await asyncio.sleep(0.01)
    print("works", end="")

@app.job(threads=True)
def tail(name):
    print(name, end="")

@app.job(threads=True)
def bar(name):
    import logging, sys
    print("skipped page 7")
    for percent in range(101):
        sys.stderr.write(f"\\r{percent}%")
        if percent == 50:
            logging.getLogger("shop").warning("half")

@app.job(threads=True)
def long(name):
    print("https://ann:" + "hunter2" * 400 + "@example.org failed")
"""
    )
    # The bar runs alone, because another thread could print on its unfinished line in the pool's log.
    rig.enqueue("bar", "p")
    rig.run_burst("-n", "1", "-c", concurrency)
    for handler, name in (("tail", "t"), ("dots", "a"), ("dots", "b"), ("long", "l")):
        rig.enqueue(handler, name)
    rig.run_burst("-n", "1", "-c", concurrency)
    found = {run.args[0]: run.logs for run in find(rig.store, RunFilter())}
    assert found.pop("p") == ("skipped page 7", "WARNING half", "100%")
    assert b"50%\n" in rig.pools[0].log_path.read_bytes()
    assert found == {"t": ("t",), "a": ("a works",), "b": ("b works",), "l": ("… failed",)}


@on_spool
def test_reload_stores_the_statistics_so_far(rig):
    rig.app(APP)
    rig.enqueue("plain", "a")
    pool = rig.start(n=1)
    rig.until_counts(done=1)
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("took_over"), "the new master has started")
    assert [one.total.count for one in summaries(rig.store, ["default"], 3_600_000).handlers] == [1]
