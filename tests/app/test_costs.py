"""Rates with a `cost`, with the real worker session, in `app.testing()`."""

from decimal import Decimal

import pytest

from batchq import App, ConfigError, Dead, Limit


@pytest.fixture
def app():
    app = App()
    app.ran = []
    limit = Limit(rate="90000/m", cost=lambda tokens: tokens)
    app.ask = app.job(name="ask", limits=[limit], max_attempts=1)(lambda tokens: app.ran.append(tokens))
    with app.testing() as app.harness:
        yield app


def run(app, *costs, seconds=0):
    """Enqueue a job for each cost, and return the costs of the jobs that run within this time."""
    for cost in costs:
        app.ask.enqueue(cost)
    app.harness.run_for(seconds)
    ran, app.ran[:] = app.ran[:], []
    return ran


def test_rate_is_counted_over_its_whole_period(app):
    assert run(app, 50_000, 0, 39_999.5, 90_000, 1, seconds=60) == [50_000, 0, 39_999.5]
    assert run(app, seconds=60) == [90_000]
    assert run(app, seconds=1) == [1]


def test_handlers_of_a_queue_share_its_quota(app):
    app.limit_queue("llm", rate="10/m", cost=lambda text, *args, **kwargs: len(text))
    summarize = app.job(name="summarize", queue="llm")(lambda text: app.ran.append(text))
    translate = app.job(name="translate", queue="llm")(lambda text, language: app.ran.append(text))
    summarize.enqueue("sixsix")
    translate.enqueue(text="four", language="de")
    translate.enqueue("1", "fr")
    assert run(app, seconds=60) == ["sixsix", "four"]
    assert run(app, seconds=1) == ["1"]


@pytest.mark.parametrize("owner", ["handler", "queue"])
def test_cost_function_receives_the_values_of_tagged_arguments(app, owner):
    if owner == "queue":
        app.limit_queue("files", rate="10/m", cost=len)
    limits = [Limit(rate="10/m", cost=len)] if owner == "handler" else []
    upload = app.job(name="upload", queue="files", limits=limits)(lambda data: app.ran.append(data))
    for data in (b"123456", b"12345"):
        upload.enqueue(data)
    assert run(app, seconds=60) == [b"123456"]
    assert run(app, seconds=1) == [b"12345"]


def test_job_above_the_whole_rate_is_dead_with_both_numbers(app):
    assert run(app, 90_001, 1e300, 5) == [5]
    jobs = sorted(app.jobs(state="dead"), key=lambda job: job.args)
    assert [job.reason for job in jobs] == ["too_costly"] * 2
    assert "costs 90,001, which is more than the whole rate of 90,000 per 1m" in str(jobs[0].errors)
    app.harness.raises = True
    with pytest.raises(Dead, match="whole rate"):
        run(app, 90_001)


@pytest.mark.parametrize("cost", [-1, "12", None, True, [1]])
def test_invalid_cost_fails_the_attempt(app, cost):
    assert run(app, cost) == []
    [job] = app.jobs(state="dead")
    assert "cost: expected the function to return a" in str(job.errors)


@pytest.mark.parametrize("cost", [float("nan"), float("inf"), Decimal("NaN")])
def test_cost_must_be_finite(app, cost):
    app.job(name="odd", limits=[Limit(rate="1/s", cost=lambda: cost)], max_attempts=1)(lambda: None).enqueue()
    app.harness.run_pending()
    assert "a finite number" in str(next(iter(app.jobs(state="dead"))).errors)


def test_invalid_declarations_are_refused():
    async def cost(): ...

    for options, text in [({"limit": 1, "cost": len}, "needs a rate"), ({"rate": "1/s", "cost": 5}, "a function")]:
        with pytest.raises(ConfigError, match=f"cost: .*{text}"):
            Limit(**options)
    with pytest.raises(ConfigError, match="cost must not be async"):
        Limit(rate="1/s", cost=cost)


def test_override_counts_costs_over_its_whole_period(app):
    app.set_limit("ask", rate="200000/m")
    assert run(app, 150_000, 50_000, 1, seconds=60) == [150_000, 50_000]


def test_job_above_a_lower_override_waits_without_blocking_others(app, caplog):
    app.set_limit("ask", rate="5000/m", for_s=600)
    assert run(app, 6000, 5000, seconds=599) == [5000]
    assert "costs more than an override" in caplog.text
    assert run(app, seconds=61) == [6000]


@pytest.mark.parametrize(("name", "has_warning"), [("keyed", True), ("keyed:1", False), ("ask", False)])
def test_override_warns_if_its_rate_counts_jobs_and_the_handler_has_costs(app, caplog, name, has_warning):
    app.job(name="keyed", limits=[Limit(rate="90000/m", key=str, cost=int)])(lambda tokens: None)
    app.set_limit(name, rate="5000/m")
    assert ("counts jobs, not their costs" in caplog.text) is has_warning
