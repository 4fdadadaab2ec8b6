"""How long an accepted event is retried."""

import ssl

import pytest

from batchq import App, Dead
from tests.support.ingress import web


def count_attempts(app, error, options, send):
    runs = []

    @app.job(name="event", **options)
    def event(body, headers):
        runs.append(body)
        raise error

    with app.testing(raises=False) as jobs:
        send()
        jobs.run_for("2d")
    return len(runs)


@pytest.mark.parametrize(
    ("error", "options", "settings", "attempts"),
    [
        (ConnectionError, {}, {}, 30),
        (ssl.SSLCertVerificationError, {}, {}, 30),
        (KeyError, {}, {}, 5),
        (KeyError, {"retry_on": KeyError}, {}, 30),
        (KeyError, {"max_attempts": 30}, {}, 30),
        (Dead, {}, {}, 1),
        (ConnectionError, {"max_attempts": 2}, {}, 2),
        (ConnectionError, {}, {"max_attempts": 5}, 5),
    ],
)
def test_event_gets_more_attempts_unless_the_app_chooses(error, options, settings, attempts):
    with App("memory:", **settings) as app:
        client = web(app, public=True)
        assert count_attempts(app, error, options, lambda: client.post("/q/default/event")) == attempts


def test_other_job_of_the_same_handler_keeps_five_attempts():
    with App("memory:") as app:
        assert count_attempts(app, ConnectionError, {}, lambda: app.enqueue("event", ["", {}])) == 5
