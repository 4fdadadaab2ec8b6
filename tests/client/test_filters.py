"""Filters that depend on the app's handlers: by argument and by endpoint."""

from functools import wraps

import pytest

from batchq import App, ConfigError, Dead, webhooks
from batchq.client.scan import Scan
from batchq.core.formats.states import State
from batchq.core.reporting.selection import Selection
from batchq.webhooks.limits import DeliveryFailed

URL = "http://127.0.0.1/hook"


def matches(app, registry=True, **fields):
    """Return the ids of the pending jobs that match, and of those that could not be examined."""
    known = app.registry if registry else None
    scan = Scan(app.store, app.store.queues(), [State.PENDING], Selection(**fields), known)
    return {one.id for one, _ in scan.matches()}, {job_id for _, job_id in scan.unexamined}


def decorated(function, *added):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*added, *args, **kwargs)

    return wrapper


@pytest.mark.parametrize("is_decorated", [False, True])
def test_argument_matches_however_it_was_passed(is_decorated):
    app = App()

    def report(year, owner=None): ...

    handler = app.job(decorated(report) if is_decorated else report)
    with app.testing():
        owner = {"tenant": "acme"}
        by_position, by_keyword = handler.enqueue(1, owner).id, handler.enqueue(owner=owner, year=1).id
        handler.enqueue(2, {"tenant": "other"})
        for argument in ("year=1", "0=1", "owner.tenant=acme", "1.tenant=acme"):
            assert matches(app, argument=argument) == ({by_position, by_keyword}, set())
        assert matches(app, registry=False, argument="owner.tenant=acme") == ({by_keyword}, {by_position})
        assert matches(app, registry=False, argument="0=1") == ({by_position}, {by_keyword})
        assert app.purge(state="pending", selection=Selection(argument="year=1")) == 2


def test_positions_are_not_guessed_if_a_decorator_adds_an_argument(caplog):
    app = App()

    def report(session, tenant): ...

    handler = app.job(decorated(report, "a session"))
    with app.testing():
        job_id = handler.enqueue("acme").id
        assert matches(app, argument="session=acme") == (set(), {job_id})
        assert list(app.jobs(selection=Selection(argument="tenant=acme"))) == []
    assert "jobs_not_examined" in caplog.text


def test_endpoint_selects_only_deliveries():
    app = App()
    deliver, notify = webhooks.register(app), webhooks.register(app, name="notify")

    @app.job
    def delete_endpoint(url):
        raise Dead("The customer withdrew the request.")

    with app.testing() as jobs:
        usual, named, other = deliver.enqueue(URL, {}).id, notify.enqueue(URL, {}).id, delete_endpoint.enqueue(URL).id
        assert matches(app, endpoint=URL) == ({usual, named}, set())
        assert matches(app, registry=False, endpoint=URL) == ({usual}, {named})
        assert matches(app, registry=False, endpoint=URL, job="notify") == ({named}, set())
        # The guard refuses a loopback address, so the deliveries die unsent.
        jobs.run_pending()
        assert webhooks.resend_failed(app, URL) == 2
        assert [job.id for job in app.jobs(state="dead")] == [other]


@pytest.mark.parametrize("name", ["deliver", "send"])
def test_endpoint_accepts_an_own_handler_by_its_name(name):
    app = App()
    handler = app.job(name=name)(lambda url, body: None)
    with app.testing():
        job_id = handler.enqueue(URL, {}).id
        assert matches(app, endpoint=URL, job=None if name == "deliver" else name) == ({job_id}, set())


@pytest.mark.parametrize("error", [Dead, DeliveryFailed])
def test_resend_recognizes_an_unknown_handler_by_its_error_or_refuses(error):
    app = App()

    @app.job(name="notify", max_attempts=1)
    def notify(url, body):
        raise error("503")

    with app.testing() as jobs:
        notify.enqueue(URL, {})
        jobs.run_pending()
        app.registry.clear()
        if error is Dead:
            with pytest.raises(ConfigError, match="Nothing was changed"):
                webhooks.resend_failed(app, URL)
        assert webhooks.resend_failed(app, URL, **({"job": "notify"} if error is Dead else {})) == 1
