"""The harness's clock, with times that the application computes from the system clock."""

from datetime import UTC, datetime, timedelta

import pytest

from batchq import App, ConfigError
from tests.support.dependencies import require

HOUR = timedelta(hours=1)
pytestmark = pytest.mark.filterwarnings("error")


@pytest.fixture
def app():
    return App("memory:")


@pytest.fixture
def remind(app):
    return app.job(name="remind")(lambda: None)


@pytest.fixture
def system_time():
    require("time_machine")
    import time_machine

    with time_machine.travel(datetime(2031, 5, 6, 7, 8, 9, 123456, UTC), tick=False) as traveller:
        yield traveller


def test_job_scheduled_from_system_time_is_due_exactly_on_time(app, remind, system_time):
    with app.testing(start="now") as jobs:
        system_time.shift(7)
        remind.enqueue_at(datetime.now(UTC))
        assert len(jobs.run_pending()) == 1
        system_time.shift(7)
        with app.workflow() as flow:
            flow.add(remind.options(at=datetime.now(UTC) + HOUR))
        assert jobs.run_for(3599) == []
        assert len(jobs.run_for(1)) == 1


def test_deadline_computed_from_system_time_expires(app, remind, system_time):
    with app.testing(start="now") as jobs:
        system_time.shift(7)
        ref = remind.options(expires=datetime.now(UTC) + HOUR).enqueue()
        jobs.advance(3601)
        assert ref.get().reason == "expired"


def test_default_clock_warns_about_a_job_scheduled_from_system_time(app, remind, system_time):
    with app.testing() as jobs:
        remind.enqueue_at(datetime(2026, 2, 1, tzinfo=UTC))
        remind.enqueue_at(datetime.now(UTC) + HOUR)
        jobs.run_for(1800)
        with pytest.warns(RuntimeWarning, match='start="now"'):
            jobs.run_for(5400)


def test_clock_ahead_of_system_time_warns(app, remind, system_time):
    with app.testing(start="now") as jobs:
        jobs.advance(2 * HOUR)
        remind.enqueue_at(jobs.clock.now())
        with pytest.warns(RuntimeWarning, match="patch_time=True"):
            remind.enqueue_at(datetime.now(UTC) + HOUR)


@pytest.mark.parametrize("options", [{}, {"start": "now"}, {"start": "now", "patch_time": True}], ids=str)
def test_time_frozen_in_the_past_gets_advice_that_works(app, remind, system_time, options):
    from time_machine import travel

    frozen = datetime(2024, 3, 1, tzinfo=UTC)
    with app.testing(**options), travel(frozen, tick=False), pytest.warns(RuntimeWarning, match="start=<the frozen"):
        remind.enqueue_at(datetime.now(UTC) + HOUR)
    with app.testing(start=frozen) as jobs, travel(frozen, tick=False):
        remind.enqueue_at(datetime.now(UTC) + HOUR)
        assert (len(jobs.run_for("59m")), len(jobs.run_for("1m"))) == (0, 1)


def test_patched_time_follows_the_clock(app, system_time):
    start, seen = datetime(2030, 1, 1, tzinfo=UTC), []

    @app.job
    def hourly():
        seen.append(datetime.now(UTC))
        hourly.enqueue_at(datetime.now(UTC) + HOUR)

    with app.testing(start=start, patch_time=True) as jobs:
        hourly.enqueue()
        jobs.run_for(2 * HOUR)
    assert seen == [start, start + HOUR, start + 2 * HOUR]
    assert datetime.now(UTC).year == 2031


@pytest.mark.parametrize("start", ["today", 0, datetime(2030, 1, 1)])
def test_invalid_start_is_refused(app, start):
    with pytest.raises(ConfigError, match="datetime with a time zone"), app.testing(start=start):
        pass
