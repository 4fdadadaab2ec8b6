"""The findings of `batchq doctor`."""

from pathlib import Path
from typing import Any

import pytest
import redis

from batchq.job import NewJob, Snoozed, pack_error
from batchq.spool import drop
from tests.cli.apps import APP
from tests.support.commands import JobFactory, Run
from tests.support.operations import a_job
from tests.support.servers import Servers, flavours, free_port


def findings_about(findings: list[Any], about: str) -> list[Any]:
    return [finding for finding in findings if finding["about"] == about]


@pytest.fixture
def app(here: Path) -> str:
    (here / "shop.py").write_text(APP)
    return "shop:app"


@pytest.fixture(params=flavours())
def server(request: pytest.FixtureRequest, servers: Servers) -> str:
    """Return the URL of an empty database on a shared server."""
    url = f"{servers.get(request.param).url.removesuffix('/0')}/6"
    with redis.Redis.from_url(url) as client:
        client.flushdb()
    return url


def test_healthy_spool_only_warns_of_handlers_without_a_timeout(run: Run, app: str, scene: JobFactory) -> None:
    scene.completed("c")
    done = run("doctor", app, "--json").ended(0)
    assert [finding for finding in done.lines if finding["level"] == "bad"] == []
    [limit] = [finding for finding in findings_about(done.lines, "app") if finding["level"] == "warn"]
    assert "deliver, plain" in limit["text"]
    table = run("doctor", app).ended(0).out
    # Another project on this machine may have left jobs there.
    warned = 1 + table.count("in the default spool")
    assert table.splitlines()[-1].startswith(f"0 failed, {warned} warned")


def test_missing_spool_is_reported_and_not_created(run: Run, here: Path) -> None:
    findings = run("doctor", "--json", "--url", f"spool:{here}/missing").ended(0).lines
    assert [finding["text"] for finding in findings_about(findings, "store")] == [
        f"the spool {here}/missing has no database yet, and so no jobs"
    ]
    assert findings_about(findings, "clock") == []
    assert not (here / "missing").exists()


def test_redis_permissions_are_probed_and_missing_persistence_fails(run: Run, app: str, server: str) -> None:
    done = run("doctor", app, env={"BATCHQ_URL": server, "BATCHQ_FALLBACK_EPHEMERAL": "1"}).ended(1)
    lines = run("doctor", app, "--json", env={"BATCHQ_URL": server, "BATCHQ_FALLBACK_EPHEMERAL": "1"}).lines
    assert findings_about(lines, "rights")[0]["level"] == "ok", done
    assert {("ok", "permissions"), ("WARN", "app"), ("FAIL", "store")} <= {
        tuple(line.split()[:2]) for line in done.out.splitlines()
    }
    assert findings_about(lines, "clock")[0]["level"] == "ok"
    [bad] = [finding for finding in lines if finding["level"] == "bad"]
    assert "saves nothing" in bad["text"]
    assert bad["text"].endswith("set appendonly yes")
    with redis.Redis.from_url(server) as client:
        assert [key for key in client.keys("*") if b":mark:" not in key] == []


def test_missing_redis_permission_is_named(run: Run, app: str, server: str) -> None:
    with redis.Redis.from_url(server) as client:
        client.execute_command("ACL", "SETUSER", "halt", "on", ">pw", "~bq:*", "+@all", "-zadd")
        try:
            url = server.replace("redis://", "redis://halt:pw@")
            done = run("doctor", app, "--json", env={"BATCHQ_URL": url}).ended(1)
        finally:
            client.execute_command("ACL", "DELUSER", "halt")
    [rights] = findings_about(done.lines, "rights")
    assert rights["level"] == "bad"
    assert "zadd" in rights["text"]
    assert "pw@" not in done.out + done.err


def test_unsupported_forward_confirmation_fails_in_doctor_and_forward(
    run: Run, app: str, server: str, here: Path
) -> None:
    env = {"BATCHQ_URL": server, "BATCHQ_FALLBACK_EPHEMERAL": "1", "BATCHQ_FORWARD_CONFIRM": "grace"}
    grace, *_ = findings_about(run("doctor", app, "--json", env=env).lines, "spool")
    assert (grace["level"], "supports grace" in grace["text"]) == ("ok", True)
    waitaof, *_ = findings_about(
        run("doctor", app, "--json", env=env | {"BATCHQ_FORWARD_CONFIRM": "waitaof"}).lines, "spool"
    )
    assert waitaof["level"] == "bad"
    assert "appendonly yes" in waitaof["text"] or "Redis 7.2" in waitaof["text"]
    path = here / "outbox"
    drop(path, [("default", NewJob("a", b'{"job":"deliver"}'))])
    done = run("spool", "forward", "--spool", str(path), "--confirm", "waitaof", env=env).ended(1)
    assert "forward_confirm needs WAITAOF" in done.err
    [waiting_file] = (file for file in (path / "inbox").glob("*/*") if file.parent.name != "recent")
    (path / "inbox" / "sent").mkdir()
    waiting_file.rename(path / "inbox" / "sent" / f"01234567-{waiting_file.name}")
    assert "1 (forwarded, not yet confirmed)" in run("spool", "status", "--spool", str(path)).out
    assert "inbox/sent/" in run("spool", "ls", "--spool", str(path)).out


def test_unavailable_store_fails_and_the_app_is_still_checked(run: Run, app: str) -> None:
    env = {"BATCHQ_URL": f"redis://127.0.0.1:{free_port()}/0", "BATCHQ_ENQUEUE_TIMEOUT": "50ms"}
    done = run("doctor", app, "--json", env=env).ended(1)
    assert [finding["level"] for finding in findings_about(done.lines, "store")] == ["bad"]
    assert findings_about(done.lines, "app")


def test_app_import_error_fails_and_the_store_is_still_checked(run: Run, here: Path, scene: JobFactory) -> None:
    (here / "shop.py").write_text("import nothing_of_that_name")
    done = run("doctor", "shop:app", "--json").ended(1)
    assert "nothing_of_that_name" in findings_about(done.lines, "app")[0]["text"]
    assert findings_about(done.lines, "store")


def test_app_whose_store_differs_from_the_configured_url_fails(run: Run, here: Path, tmp_path: Path) -> None:
    (here / "shop.py").write_text(APP.replace("App()", f"App('spool:{tmp_path / 'its'}')"))
    done = run("doctor", "shop:app", "--json").ended(1)
    [bad] = [finding for finding in findings_about(done.lines, "app") if finding["level"] == "bad"]
    assert str(tmp_path / "its") in bad["text"]
    # Two spellings of one address are the same store.
    port = free_port()
    (here / "shop.py").write_text(APP.replace("App()", f"App('redis://localhost:{port}')"))
    env = {"BATCHQ_URL": f"redis://127.0.0.1:{port}/0", "BATCHQ_ENQUEUE_TIMEOUT": "50ms"}
    same = run("doctor", "shop:app", "--json", env=env).lines
    assert not [finding for finding in findings_about(same, "app") if finding["level"] == "bad"]


def test_apps_store_is_checked_when_no_url_is_set(run: Run, here: Path, tmp_path: Path) -> None:
    (here / "shop.py").write_text(APP.replace("App()", f"App('spool:{tmp_path / 'its'}')"))
    alone = run("doctor", "shop:app", "--json", env={"BATCHQ_URL": ""}).lines
    assert not [finding for finding in findings_about(alone, "app") if finding["level"] == "bad"]
    assert str(tmp_path / "its") in findings_about(alone, "store")[0]["text"]


def test_unknown_setting_fails_with_a_suggestion(run: Run) -> None:
    done = run("doctor", "--json", env={"BATCHQ_LAESE": "3s"}).ended(1)
    assert "BATCHQ_LEASE" in done.lines[0]["text"]


def test_unserved_queues_orphaned_leases_and_inbox_files_are_reported(
    run: Run, app: str, scene: JobFactory, tmp_path: Path
) -> None:
    scene.pending("p", "mail")
    scene.store.pause("mail")
    worker, _ = scene.active("a", "held")
    scene.store.seal("held", worker)
    inbox = tmp_path / "spool" / "inbox" / "new"
    (inbox / "x.json").write_text('{"job": "deliver"}')
    lines = run("doctor", app, "--json").ended(1).lines
    reported = [
        (finding["level"], finding["text"].partition(" for ")[0]) for finding in findings_about(lines, "queues")
    ]
    assert ("warn", "queue mail is paused, with 1 job waiting") in reported
    assert ("bad", "no pool serves queue mail, which has 1 job waiting") in reported
    [leases] = findings_about(lines, "leases")
    assert (leases["level"], "queue held has expired leases of 1 worker on host" in leases["text"]) == ("bad", True)
    assert any(
        "has 1 job that no pool on that host collects" in finding["text"] and finding["level"] == "bad"
        for finding in findings_about(lines, "spool")
    )
    assert {tuple(finding) for finding in lines} == {("level", "about", "text", "advice")}
    assert all(finding["advice"] for finding in lines if finding["level"] != "ok")


def test_world_writable_spool_fails(run: Run, app: str, scene: JobFactory, tmp_path: Path) -> None:
    scene.pending("p")
    (tmp_path / "spool").chmod(0o777)
    lines = run("doctor", app, "--json").ended(1).lines
    assert any("chmod o-w" in finding["text"] for finding in lines if finding["level"] == "bad")


def test_job_with_an_unknown_handler_is_reported(run, scene):
    worker, claim = scene.active("new", job="missing")
    error = pack_error("UnknownHandler", "missing", attempt=0, at_ms=scene.store.now_ms(), delay_ms=60_000)
    scene.store.acknowledge("default", worker, [Snoozed(claim, 60_000, error)])
    assert "1 job parked for the handler missing, which the workers do not know" in run("doctor").ended(1).out
    assert run("dead", "--retrying", "--json").ended(0).json["kind"] == "UnknownHandler"


def test_settings_in_the_apps_code_apply_with_a_configured_url(run, here, server):
    (here / "own.py").write_text(
        "from batchq import App\napp = App(spool='own-spool', timeout=30)\napp.job(name='send')(lambda: None)\n"
    )
    drop(str(here / "own-spool"), [("default", a_job("stranded"))])
    done = run("doctor", "own:app", "--json", env={"BATCHQ_URL": server})
    assert "own-spool" in str(findings_about(done.lines, "spool"))
    assert "timeout (" in findings_about(done.lines, "settings")[0]["text"]
    assert "no time limit" not in done.out
