"""When `on_down` is called."""

from itertools import count

import pytest

from batchq import StoreUnavailable
from tests.webhooks.customers import URL, Customers
from tests.webhooks.customers import app as app
from tests.webhooks.customers import harness as harness
from tests.webhooks.customers import network as network

NUMBERS = count()


def pass_days(customers, jobs, network, statuses, others=200):
    """On each day, another customer's endpoint and then acme's get an event, and answer with these statuses."""
    customers.set(URL, "globex")
    for status in statuses:
        for customer, network.status in (("globex", others), ("acme", status)):
            customers.publish(f"evt{next(NUMBERS)}", customer)
            jobs.run_pending()
        jobs.advance("1d")


def test_gone_endpoint_is_reported_once_and_its_events_can_be_sent_later(app, harness, network):
    customers = Customers(app)
    customers.set(URL)
    network.status = 410
    for event in ("a", "b"):
        customers.publish(event)
    harness.run_pending()
    assert customers.down == [("acme", 1, "gone")]
    customers.set(URL)
    network.status = 200
    assert customers.deliver.resend("acme", 1, since="1h") == 2
    harness.run_pending()
    assert network.accepted == ["a:acme:1", "b:acme:1"]


def test_410_that_is_retried_is_not_gone(app, harness, network):
    customers = Customers(app, dead_statuses=[400])
    customers.set(URL)
    network.status = 410
    customers.publish("evt")
    harness.run_pending()
    assert (customers.down, customers.answers()) == ([], {"evt": ("sending", "410 Reason")})


@pytest.mark.parametrize(("new_url", "status"), [(f"{URL}/new", "sending"), (f"{URL}?signature=2", "failed")])
def test_410_from_an_earlier_url_is_retried(app, harness, network, new_url, status):
    customers = Customers(app)
    customers.set(URL)
    network.respond = lambda path, webhook_id: customers.set(new_url) or 410
    customers.publish("evt")
    harness.run_pending()
    assert customers.answers()["evt"][0] == status
    assert bool(customers.down) == (status == "failed")


def test_endpoint_is_down_on_its_fifth_day_of_failures_since_a_success(app, jobs, network):
    customers = Customers(app, max_attempts=1)
    customers.set(URL)
    pass_days(customers, jobs, network, [503] * 4 + [200] + [503] * 4)
    assert customers.down == []
    pass_days(customers, jobs, network, [400])
    assert customers.down == [("acme", 1, "failing")]
    customers.set(URL)
    pass_days(customers, jobs, network, [503] * 4)
    assert len(customers.down) == 1


def test_day_on_which_every_endpoint_failed_does_not_count(app, harness, network):
    customers = Customers(app, max_attempts=1)
    customers.set(URL)
    pass_days(customers, harness, network, [503] * 4)
    pass_days(customers, harness, network, [503] * 6, others=503)
    assert customers.down == []


def test_new_url_starts_without_failures(app, harness, network):
    customers = Customers(app, max_attempts=1)
    for url in (URL, f"{URL}/new"):
        customers.set(url)
        pass_days(customers, harness, network, [503] * 4)
    assert customers.down == []


def test_failing_hook_is_logged_and_does_not_change_the_outcome(app, harness, network, caplog):
    async def fail(customer, endpoint_id, reason):
        raise OSError("the database is locked")

    customers = Customers(app, on_down=fail)
    customers.set(URL)
    network.status = 410
    customers.publish("evt")
    harness.run_pending()
    assert customers.answers() == {"evt": ("failed", "410 Reason")}
    assert "hook_failed" in caplog.text
    assert "the database is locked" in caplog.text


def test_success_that_cannot_be_counted_is_not_repeated(app, harness, network, monkeypatch):
    def fail(*args):
        raise StoreUnavailable("down")

    monkeypatch.setattr(type(app.store), "save_expiring_value", fail)
    customers = Customers(app)
    customers.set(URL)
    customers.publish("evt")
    harness.run_for("1h")
    assert network.accepted == ["evt:acme:1"]
