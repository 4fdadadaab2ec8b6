"""`set_limit` and `reset_limit` with the real worker session, in `app.testing()`."""

import asyncio
import json
import pickle

import pytest

from batchq import App, Breaker, ConfigError, Limit
from batchq.client.overrides import declared_limiters
from batchq.core.formats.states import State


@pytest.fixture
def app():
    app = App()
    app.ran = []

    def record(tenant, number=0):
        app.ran.append(f"{tenant}{number}")

    def tenant_of(tenant, number=0):
        return tenant

    app.job(name="plain")(record)
    app.job(name="api", queue="calls", rate="1/h", key=tenant_of)(record)
    app.job(name="many", concurrency=2, limits=[Limit(limit=4, key=tenant_of, name="tenant")])(record)
    with app.testing() as app.harness:
        yield app


def run(app, handler=None, *tenants, **options):
    """Enqueue a job for each tenant, and return the jobs that run now."""
    for number, tenant in enumerate(tenants):
        app.enqueue(handler, [tenant, number], **options)
    app.harness.run_pending()
    ran, app.ran[:] = app.ran[:], []
    return ran


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if "override_warning" in record.getMessage()]


@pytest.mark.parametrize("target", [{"name": "plain"}, {"queue": "default"}, {"name": "queue default"}], ids=str)
def test_limits_jobs_that_have_no_limit_in_the_code(app, target, caplog):
    app.set_limit(**target, rate="1/h")
    assert run(app, "plain", *"aaaa") == ["a0"]
    app.set_limit(**target, rate="2/h")
    assert run(app) == ["a1"]
    assert app.reset_limit(**target) is True
    assert run(app) == ["a2", "a3"]
    assert (app.reset_limit(**target), app.limits("default"), warnings(caplog)) == (False, [], [])


def test_key_gets_its_own_rate_and_handler_limits_all_keys_together(app):
    app.set_limit("api:a", rate="10/h")
    assert run(app, "api", *"aabb") == ["a0", "a1", "b2"]
    app.set_limit("api", rate="2/h")
    assert run(app, "api", *"accd") == ["a0", "c1"]
    app.reset_limit("api")
    assert run(app) == ["d3"]


def test_waiting_jobs_run_when_a_timed_override_ends(app):
    app.set_limit("plain", rate="1/d", for_s=30)
    assert run(app, "plain", *"aaa") == ["a0"]
    app.harness.advance(29)
    assert run(app) == []
    app.harness.advance(1)
    assert run(app) == ["a1", "a2"]


def test_listing_shows_the_code_and_the_override_without_any_job(app):
    asyncio.run(app.aset_limit("api:a", limit=3, for_s=60))
    [state] = app.limits("calls")
    assert (state.name, state.limit, state.rate, state.period_ms) == ("api:a", 3, 1, 3_600_000)
    assert (state.override.text, state.override.code_text) == ("limit 3", "rate 1/1h")
    assert state.override.until_ms == app.store.now_ms() + 60_000
    assert asyncio.run(app.areset_limit("api:a")) is True


def test_listed_limiter_is_still_a_tuple_of_nine_json_values(app):
    app.set_limit("api:a", limit=3)
    [state] = app.limits("calls")
    assert state == ("api:a", 0, 0, "closed", 0, 0, 3, 1, 3_600_000)
    assert list(json.loads(json.dumps(state._asdict())).values()) == list(state)
    assert pickle.loads(pickle.dumps(state)).override.limit == 3


def test_circuit_breaker_still_counts_failures_under_added_limiters(app):
    @app.job(breaker=Breaker(failures=1), key=lambda: "host", max_attempts=5)
    def failing():
        raise OSError

    app.set_limit("failing", limit=5)
    app.set_limit(queue="default", limit=5)
    failing.enqueue()
    app.harness.raises = False
    run(app)
    phases = {state.name: state.phase for state in app.limits("default")}
    assert phases == {"failing": "closed", "failing:host": "open", "queue default": "closed"}
    assert len(list(app.jobs(state=State.DELAYED))) == 1


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("plian", {}, "Did you mean plain"),
        ("plain:a", {}, "no key function"),
        ("many/tenant", {}, "Did you mean many/tenant:KEY"),
        ("many@worker", {}, "matches no handler"),
        ("debounce a", {}, "matches no handler"),
        ("plain", {"queue": "defualt"}, "no queue defualt"),
        (None, {"queue": "defualt"}, "no queue defualt"),
        ("queue calls", {"queue": "default"}, "matches no handler"),
        (None, {}, "expected a handler"),
        (7, {}, "Expected a handler"),
    ],
)
def test_unknown_names_are_refused(app, name, options, message):
    with pytest.raises(ConfigError, match=message):
        app.set_limit(name, limit=1, **options)
    with pytest.raises(ConfigError, match=message):
        app.reset_limit(name, **options)
    assert app.store.queues() == []


@pytest.mark.parametrize(
    "values", [{}, {"limit": 0}, {"rate": "fast"}, {"rate": "1/999999999d"}, {"limit": 1, "for_s": 0}], ids=str
)
def test_invalid_values_are_refused(app, values):
    with pytest.raises(ConfigError):
        app.set_limit("plain", **values)
    assert app.limits("default") == []


def test_warns_of_an_unused_key_and_another_queue(app, caplog):
    run(app, "api", *"aa")
    app.set_limit("api:a", limit=1)
    assert warnings(caplog) == []
    app.set_limit("api:typo", limit=1)
    app.set_limit("api", queue="default", limit=1)
    key, queue = warnings(caplog)
    assert "Check that the key" in key
    assert "queue is calls" in queue


def test_handlers_of_running_pools_are_known_and_can_be_reset_after_they_are_gone(app):
    other = App()
    other.job(name="remote:v2", queue="far", limit=9)(lambda: None)
    status = {"queues": ["far"], "limiters": list(map(list, declared_limiters(other.registry)))}
    app.store.publish("pool", status, 60_000)
    app.set_limit("remote:v2", limit=1)
    assert app.limits("far")[0].override.code_limit == 9
    app.store.publish("pool", {}, 0)
    assert app.reset_limit("remote:v2", queue="far") is True


@pytest.mark.parametrize(
    ("name", "advice"),
    [("many", "Open many/tenant:KEY"), ("plain", "Pause the"), ("queue default", "Pause the"), ("plian", "mean plain")],
)
def test_opening_a_circuit_that_no_job_passes_warns(app, caplog, name, advice):
    app.open_circuit(name, "default")
    assert run(app, "many", "a") + run(app, "plain", "b") == ["a0", "b0"]
    [warning] = warnings(caplog)
    assert advice in warning


def test_circuit_holds_back_a_key_a_handler_with_a_breaker_and_one_with_an_override(app, caplog):
    app.job(name="guarded", breaker=Breaker())(lambda tenant, number: app.ran.append(tenant))
    app.open_circuit("guarded", "default")
    app.open_circuit("api:a", "calls")
    assert (run(app, "guarded", "a"), run(app, "api", *"ab"), warnings(caplog)) == ([], ["b1"], [])
    app.set_limit("api", limit=9)
    app.open_circuit("api", "calls")
    assert run(app, "api", "c") == []
