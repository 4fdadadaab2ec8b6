"""Commands that use the app configured in pyproject.toml."""

import asyncio
import json
import os
import subprocess
import sys

import httpx
import pytest

from batchq import App
from batchq.ingress.sources import make_source
from batchq.ingress.web import make_web
from tests.support.commands import environment
from tests.support.metrics import get
from tests.support.servers import flavours
from tests.support.snippets import override
from tests.support.waiting import until

APP = """
from batchq import App, Middleware
app = App()
print("imported")
class Strict(Middleware):
    def before_enqueue(self, job):
        raise LookupError("no tenant")
app.add_middleware(Strict())
@app.job(queue="sync", unique=True)
def crm_sync(user): ...
"""


@pytest.fixture(autouse=True)
def project(here):
    (here / "shop.py").write_text(APP)
    (here / "pyproject.toml").write_text('[tool.batchq]\napp = "shop:app"\n')
    (here / "users.csv").write_text("user\n1\n2\n2\n")


def pending(run):
    return {name: queue["counts"]["pending"] for name, queue in run("status", "--json").json["queues"].items()}


def test_enqueue_uses_the_handler_and_checks_the_call(run):
    first, second = (run("enqueue", "crm_sync", "--args", "[7]", "--json").ended(0).json for _ in range(2))
    assert (first["queue"], second["id"], second["created"]) == ("sync", first["id"], False)
    run("enqueue", "crm_synk").ended(2, "did you mean crm_sync?", "--no-check")
    run("enqueue", "crm_sync", "--args", "[1, 2]").ended(2, "too many positional arguments")
    run("enqueue", "crm_synk", "--no-check").ended(0)
    run("enqueue", "of_another_app", "-q", "billing").ended(2, "--app", "--no-check")
    run("enqueue", "of_another_app", "-q", "billing", "--max-attempts", "unlimited", "--no-check").ended(0)
    run("enqueue", "crm_sync", "--no-check").ended(0)
    assert pending(run) == {"sync": 1, "default": 2, "billing": 1}


def test_enqueue_is_refused_if_the_app_is_not_on_this_host(run, here):
    (here / "shop.py").unlink()
    run("enqueue", "crm_sync").ended(2, "shop: no such module", "shop:app supplied no handlers", "--no-check")
    run("enqueue", "crm_sync", "--no-check").ended(0)


@pytest.mark.parametrize(
    "command",
    [
        ("enqueue", "crm_sync", "--args", "[7]"),
        ("import", "users.csv", "--job", "crm_sync"),
        ("requeue", "dead", "--kwargs", '{"user": 7}'),
    ],
    ids=lambda command: command[0],
)
def test_job_is_created_or_edited_only_with_the_handlers_code(run, here, scene, command):
    scene.dead("dead", "sync", "crm_sync")
    (here / "pyproject.toml").unlink()
    run(*command, env={"BATCHQ_APP": ""}).refused(2, "--app", "--no-check")
    assert not any(pending(run).values())
    run(*command, "--app", "shop:app", "--no-check").refused(2, "--no-check does not use the app")
    run(*command, "--app", "shop:app", *(["--args", "[]"] if "requeue" in command else [])).ended(0)
    assert pending(run)["sync"]


def test_import_uses_the_handler_and_checks_the_name(run):
    run("import", "users.csv", "--job", "crm_synk").ended(2, "did you mean crm_sync?")
    run("import", "users.csv", "--job", "crm_sync").ended(0)
    assert pending(run) == {"sync": 2}


def test_import_that_began_without_the_app_continues_without_it(run):
    run("import", "users.csv", "--job", "crm_sync", "--no-check").ended(0)
    run("import", "users.csv", "--job", "crm_sync").ended(0)
    assert pending(run) == {"default": 3}


def test_envelopes_are_checked_unless_they_were_exported(run, here):
    lines = [
        *[{"job": "crm_sync", "args": [1]}] * 2,
        {"job": "crm_sync", "args": [1, 2]},
        {"job": "crm_synk"},
        {"job": "retired", "queue": "default", "state": "dead"},
    ]
    (here / "jobs.ndjson").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    run("import", "jobs.ndjson", "--envelope").ended(1, "too many positional", "did you mean crm_sync?")
    assert pending(run) == {"sync": 1, "default": 1}


def test_ingress_stores_an_event_for_an_unknown_handler_and_warns_once(caplog):
    app = App("memory:")
    app.job(name="receive")(print)
    transport = httpx.ASGITransport(make_web(app, [make_source({"public": True}, {}, "the flags")]))
    client = httpx.AsyncClient(transport=transport, base_url="http://ingress")
    assert [asyncio.run(client.post("/q/default/recieve")).status_code for _ in range(2)] == [202, 202]
    assert caplog.text.count("did you mean receive?") == 1


def test_doctor_reports_jobs_in_the_default_spool(run, tmp_path, monkeypatch):
    from batchq.admin import doctor
    from batchq.admin.checks import spool

    monkeypatch.setattr(spool, "default_spool", lambda: tmp_path / "default")
    with App(f"spool:{tmp_path}/default") as stray, App(f"spool:{tmp_path}/own") as app:

        def found(app):
            return [one.text for one in doctor.examine(app, lambda: None) if "default spool" in one.text]

        assert found(app) == []
        stray.enqueue("send", queue="mail")
        assert found(app) == [f"1 jobs wait in the default spool {tmp_path}/default, in mail"]
        assert found(stray) == []


@pytest.mark.parametrize("args", [("worker",), ("beat",), ("-A", "shop", "worker")])
def test_celery_style_commands_suggest_start(run, args):
    run(*args).ended(2, "`batchq start")


def test_stop_without_a_master_fails(run):
    run("stop").ended(1, "no master is running")


@pytest.mark.parametrize("command", ["reload", "stop"])
def test_missing_master_in_a_django_project_suggests_manage_py(run, here, command):
    (here / "manage.py").touch()
    run(command).ended(1, "`python manage.py batchq`")


def test_check_prints_the_url_that_status_prints(run, any_url):
    check, status = (run(command, "--json", "--url", any_url).ended(0).out for command in ("check", "status"))
    assert json.loads(check)["store"]["url"] == json.loads(status)["store"]["url"]


@pytest.fixture
def jobs_under_own_prefix(here, servers):
    """Return the environment of an app that sets its prefix in code, and has three waiting jobs."""
    url, prefix = servers.get(flavours()[0]).url, f"shop{os.urandom(4).hex()}"
    (here / "shop.py").write_text(f"from batchq import App\napp = App(prefix={prefix!r})")
    with App(url, prefix=prefix) as app:
        for _ in range(3):
            app.enqueue("work")
    return environment(BATCHQ_URL=url, BATCHQ_PREFIX=f"{prefix}-unused")


def test_metrics_reads_the_store_of_the_app_and_status_warns_of_it(here, jobs_under_own_prefix, starts_processes):
    def run(*args):
        command = [sys.executable, "-m", "batchq", *args]
        return subprocess.run(command, cwd=here, env=jobs_under_own_prefix, capture_output=True, text=True, check=True)

    assert 'batchq_queue_backlog{queue="default"} 3.0' in run("metrics").stdout
    assert 'batchq_queue_backlog{queue="default"} 0.0' in run("metrics", "-q", "default", "--prefix", "unused").stdout
    assert "another url or prefix" in run("status").stderr


def test_metrics_server_changes_to_the_store_of_an_app_that_loads_late(here, jobs_under_own_prefix, starts_processes):
    waits = "import os, time\nwhile not os.path.exists('release'): time.sleep(0.01)\n"
    (here / "shop.py").write_text(waits + (here / "shop.py").read_text())
    program = override("batchq.cli.outbox", TIMEOUT_S=0) + "import batchq.__main__"
    command = [sys.executable, "-c", program, "metrics", "-q", "default", "--port", "0"]
    with subprocess.Popen(command, cwd=here, env=jobs_under_own_prefix, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert "is not read" in server.stderr.readline()
            url = server.stderr.readline().split()[-1]
            (here / "release").touch()
            until(lambda: 'batchq_queue_backlog{queue="default"} 3.0' in get(url)[1], "the backlog is reported")
        finally:
            server.kill()
