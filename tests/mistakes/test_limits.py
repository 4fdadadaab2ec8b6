"""Limits that do not mean what they seem to."""

import json

import pytest

from batchq import App, ConfigError, Limit
from batchq.client.overrides import declared_limiters, unused_overrides
from batchq.core.checks.app_checks import handler_mistakes
from batchq.core.handlers.limits import limiters_for
from batchq.core.storage.overrides import Override

ADDED_LIMIT = """
from batchq import App, Limit
app = App()
@app.job(rate="10000/d", key=str, limits=[Limit(limit=100)])
def deliver(host): ...
"""


def an_app(**options):
    app = App()
    app.job(name="deliver", **options)(lambda host: None)
    return app


def warnings_of(app):
    return [mistake.why for mistake in handler_mistakes(app.registry, app.settings, is_pool=True)]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"rate": "10000/d"}, "at most 1,000 jobs in each 2h24m"),
        ({"rate": "10000/d"}, 'write rate="1000/8640s"'),
        ({"limits": [Limit("2000/2m", key=str)]}, "at most 1,000 jobs in each 1m"),
        ({"batch": 50, "limit": 1}, "at most 1 job in each call"),
        ({"batch": 50, "limits": [Limit(limit=60), Limit(limit=10, name="few")]}, "at most 10 jobs in each call"),
    ],
)
def test_misleading_limit_is_reported(options, text):
    [warning] = warnings_of(an_app(**options))
    assert text in warning


@pytest.mark.parametrize(
    "options",
    [
        {"rate": "1000/8640s"},
        {"rate": "5000/m"},
        {"limits": [Limit("10000/d", cost=lambda *args, **kwargs: 1)]},
        {"batch": 50, "limit": 50},
        {"batch": 50, "limit": 1, "key": str},
    ],
)
def test_limit_that_means_what_it_says_is_not_reported(options):
    assert warnings_of(an_app(**options)) == []


def test_limits_of_a_queue_are_reported():
    app = an_app(batch=50)
    app.limit_queue("default", rate="1200/h", limit=2)
    batch, rate = warnings_of(app)
    assert "at most 2 jobs in each call" in batch
    assert "of queue default starts at most 600 jobs in each 30m" in rate


def test_override_is_reported_only_if_known_code_lacks_its_limit(store, clock):
    def declared(*limits):
        return declared_limiters(an_app(rate="5/s", key=str, limits=limits).registry)

    for name in ("deliver:host", "deliver", "queue default"):
        store.override("default", name, Override(limit=1), name.partition(":")[0], 1000)
    assert unused_overrides(store, "default", []) == []
    store.publish("old pool", {"limiters": list(map(list, declared()))}, 600_000)
    assert unused_overrides(store, "default", []) == []
    assert unused_overrides(store, "default", declared(Limit(limit=9, name="all"))) == []
    [mistake] = unused_overrides(store, "default", declared(Limit(limit=9)))
    assert "deliver/1:KEY" in mistake.why
    assert "`batchq limits reset default deliver:host`" in mistake.why
    clock.advance(1000)
    store.promote("default")
    assert unused_overrides(store, "default", declared(Limit(limit=9))) == []


def test_start_check_and_limits_report_a_lapsed_override(run, here, redis_server, prefix):
    (here / "tasks.py").write_text(ADDED_LIMIT)
    env = {"BATCHQ_URL": redis_server.url, "BATCHQ_APP": "tasks:app", "BATCHQ_PREFIX": prefix}
    with App(redis_server.url, prefix=prefix, fallback=False) as app:
        app.enqueue("deliver", ["host"])
        app.store.override("default", "deliver:host", Override(limit=1), "deliver", 0)
    pool = run("start", "-n", "1", "--burst", "--log-format", "json", env=env)
    events = {line["event"]: line.get("why") for line in map(json.loads, pool.err.splitlines())}
    assert events["override_unused"] in run("limits", env=env).err
    assert run("check", "--json", env=env).json["warnings"] == [events["rate_split"], events["override_unused"]]


@pytest.mark.parametrize(
    "options",
    [
        lambda name: {"limit": 1, "key": str, "limits": [Limit(rate="50/s", name=name)]},
        lambda name: {"limits": [Limit(rate="50/s", name=name), Limit(limit=1, key=str)]},
    ],
)
def test_unnamed_limit_cannot_rename_a_lock(options):
    with pytest.raises(ConfigError, match="a name"):
        App().job(name="sync", **options(""))(print)
    app = App()
    app.job(name="sync", **options("api"))(print)
    assert limiters_for(app.registry.get("sync").limits, "sync", "w1", [7], {})[1].name == "sync:7"


@pytest.mark.gate
def test_rate_limit_of_a_celery_task_does_not_rename_its_lock():
    celery = pytest.importorskip("celery")
    from batchq.celery.options import handler_options

    def sync(account):
        pass

    for rate_limit in (None, "5/s"):
        with celery.Celery(set_as_current=False) as tasks:
            task = tasks.task(sync, shared=False, rate_limit=rate_limit, batchq={"limit": 1, "key": str})
            app = App()
            app.job(name="sync", **handler_options(task))(print)
        assert limiters_for(app.registry.get("sync").limits, "sync", "w1", [7], {})[-1].name == "sync:7"
