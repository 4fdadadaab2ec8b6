"""Durations given as text, and a handler's default priority on every way of enqueueing."""

import json
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from batchq import App, Breaker, ConfigError, InvalidSchedule, Limit, Retry, Snooze, current_job, exponential, fixed
from batchq.backoff import as_backoff


@pytest.fixture
def app():
    app = App()
    with app.testing():
        yield app


@pytest.fixture
def urgent(app):
    return app.job(name="urgent", priority=5)(lambda n=0: n)


def test_text_means_the_same_as_seconds(app):
    def make(name, minute, hour, zero):
        handler = app.job(name=name, timeout=minute, result=hour, expires=hour, batch=2, linger=zero)(lambda jobs: 0)
        spec, breaker = handler.spec, Breaker(reset=minute, give_up=hour, open_for=lambda error: hour)
        return (
            (spec.timeout_ms, spec.keep_ms, spec.policy, spec.linger_ms),
            handler.options(debounce=minute, max_wait=hour, when_full=minute)._options,
            handler.options(delay=minute)._options,
            (Retry(after=minute).after_ms, Snooze(hour).after_ms),
            (fixed(minute), exponential(minute, cap=hour), as_backoff([zero, minute])),
            as_backoff(lambda attempt, error: minute).delay_ms(1),
            (Limit(breaker=breaker).gate("a"), breaker.open_ms(OSError())),
            app.preview_schedule(every=hour),
        )

    expected = make("numbers", 60, 3600, 0)
    assert make("text", "1m", "1h", "0s") == expected
    assert make("deltas", timedelta(minutes=1), timedelta(hours=1), timedelta()) == expected


def test_delays_sleeps_and_waits_take_text(app):
    @app.job(result="1d")
    def nap():
        current_job().sleep("nap", "5s")
        return "awake"

    ref = nap.enqueue_in("5s")
    with pytest.raises(TimeoutError, match="within 9 s"):
        ref.result("9s")
    assert ref.result("2m") == "awake"


def test_invalid_text_names_the_option_and_the_format(app, urgent):
    with pytest.raises(ConfigError, match=r'^timeout: .*"30s".*30 seconds'):
        urgent.options(timeout="30 seconds")
    with pytest.raises(ConfigError, match=r"^when_full \(raise, spool"):
        urgent.options(when_full="rase")
    for every in ("1ms", "often", "99999d"):
        with pytest.raises(InvalidSchedule) as caught:
            app.save_schedule(urgent, name="mine", every=every)
        assert caught.value.field == "every"


def test_handler_priority_applies_unless_the_call_has_one(app, urgent):
    app.save_schedule(urgent, name="tick", every=3600)
    with app.workflow() as flow:
        flow.add(urgent)
    urgent.enqueue()
    urgent.options(queue="other").enqueue_many([(1,)])
    app.enqueue("urgent")
    app.run_schedule("tick")
    assert [job.priority for job in app.jobs()] == [5] * 5
    assert app.enqueue("urgent", priority=0).get().priority == 0
    assert urgent.options(priority=-1).enqueue().get().priority == -1


@pytest.mark.parametrize(("given", "expected"), [({}, 5), ({"priority": 0}, 0)])
def test_handler_priority_applies_to_imports(app, urgent, tmp_path, given, expected):
    (tmp_path / "rows.csv").write_text("n\n1\n")
    lines = [{"job": "urgent", "args": [2]}, {"job": "urgent", "args": [3], "priority": 9}]
    (tmp_path / "jobs.jsonl").write_text("\n".join(map(json.dumps, lines)))
    app.import_file(tmp_path / "rows.csv", urgent, **given)
    app.import_file(tmp_path / "jobs.jsonl", None, envelope=True, **given)
    assert sorted(job.priority for job in app.jobs()) == [expected, expected, 9]


@pytest.mark.filterwarnings("ignore:.*this file was imported before")
def test_import_is_recognized_after_its_handler_gets_a_priority(tmp_path):
    (tmp_path / "rows.csv").write_text("n\n1\n")
    for priority in (0, 5):
        app = App(spool=str(tmp_path / "spool"))
        app.import_file(tmp_path / "rows.csv", app.job(name="work", priority=priority)(lambda n: n))
        assert [job.priority for job in app.jobs()] == [0]
        app.close()


def test_callback_refuses_a_handler_priority_with_the_remedy(app, urgent):
    with pytest.raises(ConfigError, match=r"urgent\.options\(priority=0\)"):
        app.batch(on_complete=urgent)
    app.batch(on_complete=urgent.options(priority=0))


@pytest.mark.parametrize(("header", "after_ms"), [("120", 120_000), (" 7 ", 7000), ("0", 0), ("86400", 86_400_000)])
def test_retry_and_snooze_take_a_retry_after_header(header, after_ms):
    assert Retry(after=header).after_ms == Snooze(header).after_ms == after_ms


def test_retry_takes_a_header_with_a_date():
    assert Retry(after="Wed, 21 Oct 2015 07:28:00 GMT").after_ms == 0
    in_ten_hours = format_datetime(datetime.now(UTC) + timedelta(hours=10), usegmt=True)
    assert round(Retry(after=in_ten_hours).after_ms / 3_600_000) == 10


@pytest.mark.parametrize("header", ["86401", "1798730000", "9" * 5000, "Fri, 31 Dec 2999 23:59:59 GMT"], ids=len)
def test_header_for_more_than_a_day_is_refused(header):
    for request in (lambda: Retry(after=header), lambda: Snooze(header)):
        with pytest.raises(ConfigError, match="more than a day"):
            request()
    assert Retry(after="2d").after_ms == Retry(after=172_800).after_ms == 172_800_000


@pytest.mark.parametrize("header", ["", "-5", "soon", "\u00b2"])
def test_invalid_header_is_refused(header):
    with pytest.raises(ConfigError, match="expected seconds"):
        Retry(after=header)


def test_job_waits_for_the_seconds_in_a_header():
    app, attempts = App(), []

    @app.job
    def send():
        attempts.append(current_job().attempt)
        raise Retry(after="120")

    with app.testing() as jobs:
        send.enqueue()
        jobs.run_for("119s")
        assert attempts == [1]
        jobs.run_for("2s")
        assert attempts == [1, 2]
        with pytest.raises(ConfigError, match="expected seconds"):
            send.enqueue_in("120")
