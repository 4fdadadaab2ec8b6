"""Every route gives a handler the same call as `enqueue`, is reported, or differs for a stated reason."""

import asyncio
import csv
import importlib
import json
import shutil
import sys
from contextvars import copy_context
from pathlib import Path

import pytest

from batchq import App
from tests.support.dashboard import connect
from tests.support.dependencies import require
from tests.support.servers import free_port

JSON = {"n": 7, "paid": False, "price": "2.5", "day": "2030-01-31", "plan": "pro", "line": {"n": 1}}
CELLS = {name: value if isinstance(value, str) else json.dumps(value) for name, value in JSON.items()}

# By difference, the event that reports it, or a sentence with the reason why it needs none.
TYPES = {"values": "wrong_type"}
NO_CODE = dict.fromkeys(("options", "unique", "deadline", "sequence"), "options_missing")
NO_CALLER = {"tenant": "No request of a tenant makes the job."}
NOT_UNIQUE = {"unique": "The route refuses the handler until the program turns this off."}
NO_DEADLINE = {"deadline": "An operator wants the job to run, although it is late."}
ROUTES = {
    **{name: {} for name in ("enqueue", "by_position", "aenqueue", "many", "delayed", "by_name", "batch", "retry")},
    **{name: {} for name in ("from_job", "fallback", "on_commit", "outbox", "export", "testing", "validated_csv")},
    **dict.fromkeys(("workflow", "invoke", "map", "stored_schedule", "run_schedule"), NOT_UNIQUE),
    **{name: {} for name in ("json_values", "csv", "handler_types", "ndjson", "xlsx")},
    "unvalidated_json": TYPES,
    **dict.fromkeys(("command", "validated_command", "form", "envelope"), NO_CALLER),
    **dict.fromkeys(("no_code", "no_code_spooled", "inbox"), NO_CALLER | NO_CODE),
    **dict.fromkeys(("requeue", "requeue_edited", "requeue_as_keywords", "run_again"), NO_DEADLINE),
    "static_schedule": NOT_UNIQUE | NO_CALLER,
    "import_file": {"tenant": "metadata_missing"},
    "pack": dict.fromkeys(("unique", "deadline", "sequence"), "A pack refuses handlers that have this."),
}


@pytest.fixture
def tasks(here, redis_server, prefix, monkeypatch):
    require("sqlalchemy", "openpyxl")
    shutil.copy(Path(__file__).with_name("routes_app.py"), here)
    (here / "routes").write_text(" ".join(ROUTES))
    env = {"BATCHQ_URL": redis_server.url, "BATCHQ_PREFIX": prefix, "BATCHQ_APP": "routes_app:app"}
    env |= {"BATCHQ_SPOOL": str(here / "spool"), "BATCHQ_FALLBACK_EPHEMERAL": "true"}
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    monkeypatch.syspath_prepend(here)
    monkeypatch.chdir(here)
    module = importlib.import_module("routes_app")
    module.env = env
    with module.app:
        yield module
    del sys.modules["routes_app"]


def send_from_python(app, call):
    app.call("enqueue").enqueue(**call)
    app.call("by_position").enqueue(*call.values())
    for name in "json_values", "unvalidated_json":
        app.call(name).enqueue(**JSON)
    asyncio.run(app.call("aenqueue").aenqueue(**call))
    app.call("many").enqueue_many([call])
    app.call("delayed").enqueue_in(0.01, **call)
    for name in "by_name", "retry":
        app.enqueue(name, kwargs=call)
    for name in "from_job", "invoke":
        app.enqueue("parent", [name])
    with app.batch():
        app.enqueue("batch", kwargs=call)
    with app.workflow() as flow:
        flow.add(app.call("workflow").options(unique=False), **call)
    app.save_schedule(app.call("run_schedule").options(unique=False), name="yearly", cron="@yearly", kwargs=call)
    app.run_schedule("yearly")
    with App() as other:
        other.enqueue("no_code", kwargs=JSON)


def send_in_harness(app, call):
    app.schedule(app.call("static_schedule").options(unique=False), every=60, kwargs=call)
    with app.testing() as jobs:
        app.enqueue("testing", kwargs=call)
        list(app.call("map").options(unique=False).map([call]))
        app.save_schedule(app.call("stored_schedule").options(unique=False), name="often", every=60, kwargs=call)
        jobs.run_for(61)


def send_on_commit(app, call):
    import sqlalchemy.orm

    from batchq.sqlalchemy import enqueue_on_commit, use_outbox

    engine, tables = sqlalchemy.create_engine("sqlite:///shop.db"), sqlalchemy.MetaData()
    for name in "on_commit", "outbox":
        if name == "outbox":
            use_outbox(app, engine, tables)
            tables.create_all(engine)
        with sqlalchemy.orm.Session(engine) as session:
            enqueue_on_commit(session, app.call(name), **call)
            session.commit()
    engine.dispose()


def send_through_spool(app, call, command):
    down = {"url": f"redis://127.0.0.1:{free_port()}", "enqueue_timeout": "100ms"}
    app.configure(**down)
    assert app.enqueue("fallback", kwargs=call).spooled
    app.configure()
    with App(**down) as other:
        assert other.enqueue("no_code_spooled", kwargs=JSON).spooled
    Path("spool/inbox/new/own.ndjson").write_text(json.dumps({"job": "inbox", "kwargs": JSON}))
    command("spool", "forward", "--all")


def send_files(app, command):
    import openpyxl

    with open("rows.csv", "w", newline="") as file:
        csv.writer(file).writerows([CELLS, CELLS.values()])
    Path("rows.ndjson").write_text(json.dumps(JSON))
    book = openpyxl.Workbook()
    book.active.append(list(CELLS))
    book.active.append(list(CELLS.values()))
    book.save("rows.xlsx")
    for name, *flags in [
        ("csv", "rows.csv"),
        ("handler_types", "rows.csv", "--types", "handler"),
        ("validated_csv", "rows.csv"),
        ("pack", "rows.csv", "--pack"),
        ("ndjson", "rows.ndjson"),
        ("xlsx", "rows.xlsx"),
    ]:
        assert "receives" not in command("import", *flags, "--job", name, "--metadata", '{"tenant": "acme"}').err
    envelope = json.dumps({"job": "envelope", "kwargs": JSON})
    assert "receives" not in command("import", "-", "--envelope", stdin=envelope).err
    assert app.import_file("rows.ndjson", "import_file").warnings == []


def end_jobs(app, call, command):
    """Return the ids of dead jobs, and of a completed one, by route."""
    ids = {name: app.enqueue(name, kwargs=call).id for name in ("requeue", "requeue_edited", "export", "run_again")}
    ids["requeue_as_keywords"] = app.enqueue("requeue_as_keywords", list(call.values())).id
    markers = [Path(f"{name}.dies") for name in ids if name != "run_again"]
    for marker in markers:
        marker.touch()
    command("start", "-n", "1", "--burst")
    for path in *markers, Path("run_again.json"):
        path.unlink()
    return ids


def send_as_operator(app, ids, command):
    app.requeue(ids["requeue"])
    app.requeue(ids["requeue_edited"], kwargs=JSON)
    app.requeue(ids["requeue_as_keywords"], args=[], kwargs=JSON)
    exported = command("export", "--state", "dead").out
    assert "receives" not in command("import", "-", "--envelope", "--new-ids", stdin=exported).err
    for name in "command", "validated_command":
        assert command("enqueue", name, "--kwargs", json.dumps(JSON)).err == ""
    with connect(app) as client:
        client.send_form(f"/job?id={ids['run_again']}")
        client.submit("/actions/enqueue", job="form", **{f"arg.{name}": text for name, text in CELLS.items()})


def test_every_difference_from_enqueue_is_reported_or_explained(tasks, run, caplog):
    app, call = tasks.app, tasks.CALL

    def command(*args, **options):
        return run(*args, env=tasks.env, **options).ended(0)

    request = copy_context()
    request.run(tasks.tenant.set, "acme")
    ids = request.run(end_jobs, app, call, command)
    send_as_operator(app, ids, command)
    request.run(send_through_spool, app, call, command)
    request.run(send_files, app, command)
    for send in send_from_python, send_in_harness, send_on_commit:
        request.run(send, app, call)
    pool = run("start", "-n", "1", "--burst", "--log-format", "json", env=tasks.env)
    events = [event for event in map(json.loads, pool.err.splitlines()) if event["level"] == "warning"]
    events += [record.batchq for record in caplog.records if record.name == "batchq" and record.levelname == "WARNING"]

    seen = {name: json.loads(Path(f"{name}.json").read_text()) for name in ROUTES}
    assert seen["enqueue"]["values"] == repr(list(call.values()))
    assert all(seen["enqueue"].values())
    for name, expected in ROUTES.items():
        assert {key for key, value in seen[name].items() if value != seen["enqueue"][key]} == expected.keys(), name
        reported = {event["event"] for event in events if event.get("handler") == name}
        assert reported == {cause for cause in expected.values() if " " not in cause}, name
