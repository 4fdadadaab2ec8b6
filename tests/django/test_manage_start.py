"""`manage.py batchq start` behaves like `batchq start`, although Django has loaded the project by then."""

import json
import os
import signal

import pytest

from batchq import App
from tests.support.pools import on_spool

pytestmark = on_spool
both_ways = pytest.mark.parametrize(
    "through_manage", [True, pytest.param(False, marks=pytest.mark.slow)], ids=["manage.py", "batchq"]
)

LOGGING = """
LOGGING = {
    "version": 1,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"], "level": "INFO"},
}
"""
DOTENV = """
import os
for line in open(".env").read().split():
    os.environ.setdefault(*line.split("="))
"""
APP = """
import logging


@app.job(max_attempts=1)
def charge():
    logging.getLogger("shop").info("the bank is slow")
    raise ConnectionError


@app.job
def logs_much():
    for _ in range(200):
        logging.getLogger("shop").info("x" * 1000)


@app.job(result=True)
def read(names):
    return [os.environ.get(name) for name in names]
"""


@pytest.fixture
def client(rig):
    with App(rig.url, prefix=rig.prefix) as app:
        yield app


def reload(rig, pool):
    old = set(pool.workers())
    pool.send(signal.SIGHUP)
    rig.until(lambda: old.isdisjoint(pool.workers()), "the old workers have exited")


def variables_of_a_job(client, *names):
    return client.enqueue("read", [list(names)]).result()


@both_ways
def test_each_line_is_written_once(rig, client, through_manage):
    rig.use_django(LOGGING + "print('settings loaded')", through_manage=through_manage)
    rig.app(APP)
    job = rig.enqueue("charge")
    log = rig.run_burst(DJANGO_SETTINGS_MODULE="settings", PYTHONUNBUFFERED="").log()
    texts = ("settings loaded", "started version=", "the bank is slow", "died queue=", "Traceback")
    assert {text: log.count(text) for text in texts} == dict.fromkeys(texts, 1)
    assert log.startswith("settings loaded")
    [run] = client.runs(job_id=job)
    assert str(run.logs).count("the bank is slow") == 1


@pytest.mark.slow
@both_ways
def test_json_events_are_not_repeated_as_text(rig, through_manage):
    rig.use_django(LOGGING, through_manage=through_manage)
    rig.app(APP)
    log = rig.run_burst("--log-format", "json", DJANGO_SETTINGS_MODULE="settings").log()
    assert [json.loads(line)["event"] for line in log.splitlines()].count("started") == 1


@pytest.mark.slow
@both_ways
def test_stalled_log_reader_stops_no_job(rig, through_manage):
    rig.use_django(LOGGING, through_manage=through_manage)
    rig.app(APP)
    os.mkfifo(rig.folder / "log.pipe")
    rig.enqueue("logs_much")
    # The pool itself keeps the reading end open.
    stalled = ("sh", "-c", 'exec "$@" 2<>log.pipe', "sh")
    rig.start(before=stalled, DJANGO_SETTINGS_MODULE="settings")
    assert rig.until_counts(done=1).totals["retried"] == 0


@both_ways
@pytest.mark.parametrize("flag", ["--preload", pytest.param("--no-preload", marks=pytest.mark.slow)])
def test_reloads_apply_an_edited_dotenv_file(rig, client, through_manage, flag):
    rig.use_django(DOTENV, through_manage=through_manage)
    rig.app(APP)
    (rig.folder / ".env").write_text("KEY=first DROPPED=yes GIVEN=file")
    pool = rig.start(flag, DJANGO_SETTINGS_MODULE="settings", GIVEN="two\r\nlines")
    assert variables_of_a_job(client, "KEY", "DROPPED") == ["first", "yes"]
    for key in ("second", "third"):
        (rig.folder / ".env").write_text(f"KEY={key} GIVEN=file")
        reload(rig, pool)
        assert variables_of_a_job(client, "KEY", "DROPPED", "GIVEN") == [key, None, "two\r\nlines"]


@pytest.mark.slow
def test_reload_keeps_a_secret_whose_token_the_project_has_removed(rig, client):
    rig.use_django("import os\nif token := os.environ.pop('TOKEN', None):\n    os.environ['SECRET'] = token.upper()")
    rig.app(APP)
    reload(rig, rig.start(TOKEN="once"))
    assert variables_of_a_job(client, "SECRET", "TOKEN") == ["ONCE", None]


@pytest.mark.slow
def test_pool_without_preload_reloads_after_the_project_has_changed_directory(rig, client):
    rig.use_django("import os\nos.chdir(os.path.join(os.path.dirname(__file__), 'data'))")
    rig.app(APP)
    (rig.folder / "data").mkdir()
    pool = rig.start("--no-preload")
    pool.send(signal.SIGHUP)
    rig.until(lambda: pool.lines("reloaded") or pool.lines("reload_failed"), "the reload has ended")
    assert pool.lines("reload_failed") == []
    assert variables_of_a_job(client, "DJANGO_SETTINGS_MODULE") == ["settings"]
