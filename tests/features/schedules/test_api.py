"""Declaring schedules, computing their ticks, and running them in the test harness."""

import pickle
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from batchq import App, ConfigError, current_job, fixed
from batchq.core.util.timing import MAX_COUNTED, Timing


def ms(text):
    return int(datetime.fromisoformat(text).timestamp() * 1000)


@pytest.mark.parametrize(
    ("cron", "zone", "ticks"),
    [
        ("30 2 * * *", "Europe/Berlin", ["03-27T02:30+01", "03-28T03:00+02", "03-29T02:30+02"]),
        ("30 2 * * *", "Europe/Berlin", ["10-30T02:30+02", "10-31T02:30+02", "11-01T02:30+01"]),
        ("0,30 2,3 * * *", "Europe/Berlin", ["03-27T03:30+01", "03-28T03:00+02", "03-28T03:30+02"]),
        ("0 * * * *", "America/Los_Angeles", ["11-07T00:00-07", "11-07T01:00-07", "11-07T01:00-08", "11-07T02:00-08"]),
        ("@daily", "UTC", ["01-01T00:00Z", "01-02T00:00Z"]),
    ],
)
def test_ticks_are_the_same_from_any_starting_time(cron, zone, ticks):
    timing, ticks = Timing(cron, zone), [ms(f"2027-{tick}") for tick in ticks]
    for now in range(ticks[0], ticks[-1], 600_000):
        due = [tick for tick in ticks if tick <= now]
        assert timing.next_after(now) == ticks[len(due)]
        assert timing.newest(ticks[0], now) == (due[-1], len(due) - 1)


def test_newest_tick_is_found_after_years_of_downtime():
    newest = Timing("* 9 * * *").newest(ms("2020-01-01T09:00Z"), ms("2027-05-05T08:00Z"))
    assert newest == (ms("2027-05-04T09:59Z"), MAX_COUNTED)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cron": "0 0 30 2 *"}, "bad day-of-month"),
        ({"cron": "0 0 */20 * 1#2"}, "never matches"),
        ({"cron": "@reboot"}, "one of @hourly"),
        ({"cron": 5}, "use every="),
        ({"cron": "@daily", "timezone": "Mars/Base"}, "unknown time zone 'Mars/Base'"),
        ({"cron": "@daily", "timezone": ""}, "unknown time zone"),
        ({"cron": "@daily", "every": 5}, "pass either"),
        ({}, "pass either"),
        ({"every": 0.01}, "at least 0.1"),
        ({"every": "5 weeks"}, "every"),
        ({"every": 5, "timezone": "UTC"}, "Use cron"),
        ({"every": 5, "args": "x"}, "args must be a list"),
        ({"every": 5, "args": [object()]}, "object"),
        ({"every": 5, "kwargs": {"typo": 1}}, "typo"),
        ({"every": 5, "overlap": "no"}, "True or False"),
        ({"every": 5, "max_lateness": -1}, "max_lateness"),
        ({"every": 5, "name": "taken"}, "already used"),
        ({"every": 5, "name": "a;b"}, "invalid name"),
        ({"every": 5, "spread": 6}, "longer than every"),
        ({"every": 5, "spread": -1}, "spread"),
    ],
)
def test_invalid_schedule_is_refused_with_its_name(options, message):
    app = App("memory:")
    report = app.job(name="report")(lambda kind=None: None)
    app.schedule(report, every=1, name="taken")
    with pytest.raises(ConfigError, match=f"schedule '{options.get('name', 'report')}': .*{message}"):
        app.schedule(report, **options)


def test_only_handlers_with_repeatable_options_can_be_scheduled():
    app = App("memory:")
    with pytest.raises(ConfigError, match="not a handler"):
        app.schedule(print, every=1)
    for name, value in {"job_id": "x", "delay": 5, "at": datetime.now(UTC), "when_full": "spool"}.items():
        with pytest.raises(ConfigError, match=f"options for {name},"):
            app.schedule(app.call("x").options(**{name: value}), every=1)


def test_the_harness_runs_each_tick_and_a_retry_keeps_its_tick():
    app, seen = App("memory:"), []

    @app.job(backoff=fixed(10))
    def report(kind):
        job = current_job()
        seen.append((kind, job.schedule, job.scheduled_at))
        assert len(seen) > 1

    app.schedule(report.options(queue="other"), cron="30 2 * * *", timezone=ZoneInfo("Europe/Berlin"), args=["é"])
    assert pickle.loads(pickle.dumps(app.registry.schedules)) == app.registry.schedules
    assert "other" in app.registry.queues()
    with app.testing() as harness:
        harness.run_for(timedelta(days=2))
        harness.advance(timedelta(days=3))
        harness.run_pending()
    assert seen == [("é", "report", datetime(2026, 1, day, 1, 30, tzinfo=UTC)) for day in (1, 1, 2, 5)]
    with app.testing(schedules=False) as harness:
        report.enqueue("plain")
        harness.run_for(timedelta(days=2))
    assert seen[4:] == [("plain", None, None)]


def test_runs_can_expire_but_cannot_be_unique():
    app = App("memory:")
    work = app.job(name="work", unique=True)(lambda: None)
    with pytest.raises(ConfigError, match="unique=False"):
        app.schedule(work, every=60)
    with pytest.raises(ConfigError, match="same deadline"):
        app.schedule(work.options(unique=False, expires=datetime(2039, 1, 1, tzinfo=UTC)), every=60)
    app.schedule(work.options(unique=False, expires=10), every=60)
    with app.testing() as harness:
        harness.advance(60)
        harness.advance(11)
        harness.run_for(49)
        assert [job.reason for job in app.jobs()] == ["expired"]
        assert app.store.stats("default").totals["completed"] == 1
