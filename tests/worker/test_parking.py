"""`unknown_grace` counts from the first time that a worker's code could not run a job."""

import pytest

from batchq import App
from batchq.core.formats.record import stamp_row
from batchq.job import Claim, NewJob, Snoozed, pack_row
from batchq.worker.parking import FREE_JOBS, GAP_MS, Parking, Spacing
from batchq.worker.runner import Runner
from tests.support.logs import reasons

MINUTE_S, HOUR_S = 60, 3600


@pytest.fixture
def app():
    with App("memory:") as app:
        app.job(name="changed")(lambda required: None)
        yield app


@pytest.mark.parametrize(("handler", "reason"), [("removed", "no_handler"), ("changed", "bad_arguments")])
@pytest.mark.gate
def test_old_job_gets_the_whole_grace_period_and_gets_it_again_after_a_requeue(app, handler, reason):
    with app.testing() as jobs:
        app.pause("default")
        app.store.enqueue("default", [NewJob("a", pack_row(handler))])
        jobs.run_for(2 * HOUR_S)
        app.resume("default")
        for _ in range(2):
            jobs.run_for(59 * MINUTE_S)
            assert app.get("a").state == "delayed"
            jobs.run_for(3 * MINUTE_S)
            assert app.get("a").reason == reason
            app.store.requeue("default", ["a"])


def test_job_of_a_renamed_handler_runs_once_the_handler_has_its_old_name(app, caplog):
    with app.testing() as jobs:
        app.store.enqueue("default", [NewJob("a", pack_row("old_name"))])
        jobs.run_pending()
        [why] = reasons(caplog, "parked")
        assert "@app.job(name=...)" in why
        calls = []
        app.job(name="old_name")(lambda: calls.append("ran"))
        jobs.run_for(MINUTE_S)
    assert calls == ["ran"]


def test_uncounted_claims_are_not_parkings(app):
    claim = Claim("default", "a", 51, stamp_row(pack_row("removed"), 1, None), forgiven=50)
    outcome = Runner(app.registry, app.settings).preparer.prepare(claim)
    assert (type(outcome), outcome.delay_ms) == (Snoozed, 5000)


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        (b'{"parked_ms":200,"parkings":3}', Parking(200, 3)),
        # The job has slept since then.
        (b'{"parked_ms":99,"parkings":3}', Parking(500, 0)),
        (b'{"kind":"UnknownHandler","attempt":0,"at_ms":200,"delay_ms":5}', Parking(500, 0)),
        (b'{"parked_ms":"200","parkings":3}', Parking(500, 0)),
        (b'{"parked_ms":200,"parkings":-1}', Parking(500, 0)),
        (b'["ValueError","no",1,200]', Parking(500, 0)),
        (b"{damaged", Parking(500, 0)),
    ],
)
def test_only_a_parking_of_the_current_run_is_continued(entry, expected):
    assert Parking.read(entry, ready_ms=100, now_ms=500) == expected


def test_job_is_logged_only_when_it_is_first_parked(app, caplog):
    with app.testing() as jobs:
        app.store.enqueue("default", [NewJob("a", pack_row("removed"))])
        jobs.run_for(3 * MINUTE_S)
    assert len(reasons(caplog, "parked")) == 1


def test_flood_of_parked_jobs_returns_at_a_limited_rate():
    spacing = Spacing()
    added_ms = [spacing.added_ms(0) for _ in range(FREE_JOBS + 2)]
    assert (set(added_ms[:FREE_JOBS]), added_ms[FREE_JOBS:]) == ({0}, [GAP_MS, 2 * GAP_MS])
    assert spacing.added_ms(FREE_JOBS * GAP_MS) == 0
