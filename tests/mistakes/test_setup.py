"""Mistakes in a project's setup, and what its first pool says."""

import json
import runpy

import pytest

from batchq import App, ConfigError
from batchq.admin.checks.spool import check_spool
from batchq.client.wait_reasons import explain_waits
from batchq.stores.factory import open_drain
from batchq.stores.fallback.migration import migrate
from tests.support.dependencies import require
from tests.support.logs import reasons
from tests.support.program import Program

TASKS = """
from pathlib import Path
from batchq import App, JobTimeout
app = App(prefix="shop", fallback=False)
@app.job(concurrency=1)
def add(): ...
@app.job(validate=True)
def make(target: str | Path): ...
@app.job(max_attempts=1)
def hang():
    raise JobTimeout
"""


@pytest.mark.parametrize("preload", ["--preload", pytest.param("--no-preload", marks=pytest.mark.slow)])
def test_check_and_start_explain_the_app(run, here, redis_server, prefix, preload):
    (here / "tasks.py").write_text(TASKS.replace("shop", prefix))
    env = {"BATCHQ_URL": redis_server.url, "BATCHQ_APP": "tasks:app"}
    with App(redis_server.url, prefix=prefix, fallback=False) as app:
        added, hung = app.enqueue("add"), app.enqueue("hang")
        pool = run("start", "-n", "2", "--burst", preload, "--log-format", "json", "--log-level", "debug", env=env)
        lines = [json.loads(line) for line in pool.err.splitlines()]
        events = {line["event"]: line for line in lines}
        assert events["died"]["why"] == hung.get().reason == "timed_out"
    assert "with 2 workers. The app tasks:app has the handlers add, hang and make." in events["serving"]["text"]
    assert f"the queue default in {redis_server.url}" in events["serving"]["text"]
    assert [(one["job"], one["handler"]) for one in lines if one["event"] == "completed"] == [(added.id, "add")]
    assert lines[-1].items() >= {"event": "stopped", "code": 0, "completed": 1, "failed_attempts": 1}.items()
    warnings = [events[name]["why"] for name in ("concurrency_ignored", "unusable_annotation", "other_store")]
    assert run("check", "--json", env=env).json["warnings"] == warnings
    assert run("check", "--json", env=env | {"BATCHQ_PREFIX": prefix}).json["warnings"] == warnings[:2]


@pytest.mark.slow_variants("src/")
@pytest.mark.parametrize("module", ["tasks.py", "src/shop/__init__.py"])
def test_a_second_spool_is_refused_unless_a_pool_has_served_it(run, tmp_path, here, module, monkeypatch, caplog):
    path = here / module
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text('from batchq import App\nwith App(spool="var/spool") as app:\n    app.enqueue("send")')
    monkeypatch.chdir(here)
    for _ in range(2):
        runpy.run_path(str(path))
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="Use an absolute path"):
        runpy.run_path(str(path))
    assert not (tmp_path / "var").exists()

    (here / "idle.py").write_text("from batchq import App\napp = App()\napp.job(name='send')(print)")
    run("start", "idle:app", "-n", "1", "--burst", "--url", f"spool:{tmp_path}/var/spool").ended(0)
    runpy.run_path(str(path))
    assert len(reasons(caplog, "second_spool")) == 1


@pytest.mark.parametrize("has_moved", [False, True])
def test_inbox_files_are_reported_after_a_move_to_redis(tmp_path, redis_server, prefix, has_moved, caplog):
    spool = tmp_path / "spool"
    with (
        App(spool=str(spool)) as old,
        App(redis_server.url, prefix=prefix, spool=str(spool), fallback_ephemeral=True) as new,
    ):
        old.enqueue("greet")
        if has_moved:
            assert sum(migrate(old.store, new.store)) == 1
        (spool / "inbox/new/late.ndjson").write_text('{"job": "greet"}\n')
        drain = open_drain(new.store, new.settings)
        drain.run()
        drain.run()
        assert len(reasons(caplog, "inbox_left_behind")) == has_moved
        assert any("forward --all" in one.advice for one in check_spool(new.settings, "redis")) == has_moved


def test_a_name_with_its_module_gets_the_right_name_as_advice(caplog):
    app = App()
    app.job(name="add")(lambda: None)
    with app.testing(inline=True):
        parked = [app.enqueue(name).get() for name in (f"{__name__}.add", "elsewhere.add")]
        own, other = explain_waits(app.store, parked, served=["default"])
    assert "only as add" in own.text
    assert "needs a deployment" in other.text
    assert ["enqueue add" in why for why in reasons(caplog, "parked")] == [True, False]


DRAWS = """
import numpy as np
from batchq import App
from notes import note
app = App()
import random
generators = [np.random.default_rng(1), np.random.RandomState(1), random.Random()]
@app.job
def draw(n):
    note(*(one.random() for one in generators))
with app.pool(1, max_jobs=1):
    draw.enqueue_many(zip(range(3)))
"""


@pytest.mark.process
def test_workers_of_a_pool_never_repeat_the_numbers_of_an_objects_generator(tmp_path):
    require("numpy")
    program = Program(tmp_path, {"draws.py": DRAWS})
    assert "fork_unsafe" not in program.run("draws.py").stderr
    assert [len(set(column)) for column in zip(*program.notes(), strict=True)] == [3, 3, 3]
