"""Starting, stopping and losing a pool that runs a Celery app."""

import json
import os
import signal

import pytest

from batchq import App
from tests.support.dependencies import require
from tests.support.rig import kill
from tests.support.snippets import FULL_PREFETCH, override
from tests.support.waiting import DEADLINE_S

require("celery")

from celery import exceptions  # noqa: E402

pytestmark = pytest.mark.process


def append(site, source):
    with (site.folder / "shop.py").open("a") as file:
        file.write(source)


def test_pool_sends_signals_follows_priorities_and_refuses_disallowed_content(site):
    append(site, override("batchq.celery.lifecycle", RECEIVER_WAIT_S=60))
    append(site, "\napp.conf.accept_content = ['json']")
    for priority in (9, 0, 5):
        site.task("record").apply_async([priority, "order"], priority=priority)
    pickled = site.task("record").apply_async(serializer="pickle")
    site.burst()
    assert site.notes("order") == [0, 5, 9]
    assert (pickled.state, site.notes(pickled.id)) == ("FAILURE", [])
    assert site.job(pickled, "dead").errors[0]["kind"] == "ContentDisallowed"
    assert site.notes("signal pool") == [
        *("celeryd_init", "worker_init", "after_setup_logger", "celeryd_after_setup", "worker_ready"),
        *("worker_process_init", "worker_shutting_down", "worker_process_shutdown", "worker_shutdown"),
    ]


@pytest.mark.parametrize("flags", [("--no-preload",), ("--threads", "-c", "4")], ids=" ".join)
def test_tasks_run_without_preloading_and_in_threads(site, flags):
    result = site.task("count_up").delay(0, 2)
    with site.pool("-n", "1", *flags):
        assert result.get(DEADLINE_S) == 2
    assert site.notes("signal pool").count("worker_init") == 1


def test_revoked_task_that_was_delayed_does_not_run_on_a_busy_worker(site):
    """The worker has just read the revocations for another task."""
    append(site, override("batchq.celery.revocations", REFRESH_S=3600))
    scheduled, retried = site.task("record").apply_async(countdown=7200), site.task("retry_later").delay()
    with site.pool("-n", "1"):
        site.job(retried, "delayed")
        retried.revoke()
        assert site.until_noted(f"signal {retried.id}", 5)[4] == "task_revoked"
        scheduled.revoke()
        assert site.until_noted(f"signal {scheduled.id}") == ["task_revoked"]


def test_unknown_task_fails_after_the_grace_period(site):
    result = site.app.send_task("missing")
    with site.pool("-n", "1", "--unknown-grace", "0"):
        assert isinstance(result.get(DEADLINE_S, propagate=False), exceptions.NotRegistered)


def test_crash_does_not_repeat_the_tasks_before_it(site):
    """The worker acknowledges them before it starts an unfamiliar task, so the master has none to release."""
    append(site, FULL_PREFETCH)
    for number in range(40):
        site.task("record").delay(number, "ran")
    crashed = site.task("crash").delay()
    with site.pool("-n", "1"):
        site.job(crashed, "dead")
    assert site.notes("ran") == list(range(40))
    assert site.jobs.store.stats("celery").totals["released"] == 0


@pytest.mark.parametrize("how", ["host lost", "stopped"])
def test_only_acks_late_repeats_an_unfinished_task(site, how):
    early, late = site.task("blocked").delay("go"), site.task("blocked_late").delay("go")
    with site.pool("-n", "2", "--lease", "2s") as pool:
        pids = [site.until_noted(result.id)[0] for result in (early, late)]
        if how == "host lost":
            os.kill(pool.pid, signal.SIGSTOP)
            for pid in (*pids, pool.pid):
                kill(pid)
    site.app.release("go")
    with site.pool("-n", "1", "--lease", "2s"):
        assert late.get(DEADLINE_S) == "released"
        assert isinstance(early.get(DEADLINE_S, propagate=False), exceptions.WorkerLostError)
        site.job(early, "dead")
    assert (len(site.notes(early.id)), len(site.notes(late.id))) == (1, 2)


NATIVE = """
import batchq

jobs = batchq.App("spool:jobs")
app.conf.broker_transport_options["batchq_app"] = "shop:jobs"

@jobs.job
def native(number):
    app.tasks["record"].delay(number, "from native")

@app.task(name="first")
def first():
    native.enqueue(7)

if __name__ == "__main__":
    first.delay()
"""


def test_native_handlers_share_a_pool_on_the_spool(site):
    append(site, NATIVE)
    site.run("shop")
    site.burst()
    assert site.notes("from native") == [7]


def test_producer_in_another_directory_uses_the_projects_store(site, tmp_path_factory):
    append(site, "app.send_task('add', [1, 2])")
    (site.folder / "pyproject.toml").write_text('[tool.batchq]\nurl = "spool:jobs"')
    project, site.folder = site.folder, tmp_path_factory.mktemp("elsewhere")
    site.env["PYTHONPATH"] += f":{project}"
    (site.folder / "script.py").write_text("import shop")
    site.run("script")
    with App(f"spool:{project}/jobs") as app:
        assert [job.args for job in app.jobs()] == [[1, 2]]


def test_retry_that_cannot_be_sent_fails_the_task(site):
    result = site.task("count_up").delay(0, 2, padding="x" * 20_000)
    site.burst("--max-payload", "10KiB")
    assert (result.state, site.job(result, "dead").errors[0]["kind"]) == ("FAILURE", "JobTooLarge")


def test_doctor_accepts_the_app_and_its_revocations(site):
    site.app.control.revoke("unknown")
    site.env["BATCHQ_APP"] = "shop:app"
    report = site.run("batchq", "doctor", code=None)
    assert ("FAIL  settings" in report, "celery.revoked" in report) == (False, False)


def test_check_lists_unsupported_settings(site):
    append(site, "app.conf.update(worker_direct=True, worker_max_tasks_per_child=50, task_acks_late=True)\n")
    append(site, "app.conf.broker_transport_options['visibility_timeout'] = 60")
    report = json.loads(site.run("batchq", "check", "shop", "--json"))
    names = [warning.partition(" is not")[0] for warning in report["warnings"]]
    assert names == ["worker_direct", "broker_transport_options['visibility_timeout']"]
    assert report["settings"]["max_jobs"]["value"] == "50"
    assert {handler["name"]: handler["queue"] for handler in report["handlers"]}["routed"] == "media_hd"
    assert report["handlers"][0]["managed"] == {"attempts": "max_retries=3", "result": "in backend"}


@pytest.mark.parametrize(
    ("source", "code", "message"),
    [
        ("app.conf.broker_transport = None", 2, 'Set broker_transport = "batchq.celery:Transport"'),
        ("app.conf.result_backend = 'rpc://'", 2, "rpc result backend"),
        ("app.conf.imports = ['missing_tasks']", 3, "missing_tasks"),
    ],
    ids=["transport", "rpc", "import"],
)
def test_pool_refuses_to_start(site, source, code, message):
    append(site, source)
    assert message in site.run("batchq", "start", "--burst", "shop:app", code=code)


def test_import_refuses_text_for_a_tasks_numbers_until_their_types_are_listed(site):
    append(
        site,
        """
@app.task(name="add_cells", bind=True, shared=False, autoretry_for=[OSError])
def add_cells(self, a: int, b: int, key):
    app.note(key, a + b)
""",
    )
    (site.folder / "sums.csv").write_text("a,b,key\n1,2,sum\n")
    command = ("batchq", "import", "sums.csv", "--app", "shop:app", "--job", "add_cells")
    assert "add_cells would receive a, b as text" in site.run(*command, code=2)
    site.run(*command, "--types", "a:int,b:int")
    site.burst()
    assert site.notes("sum") == [3]
