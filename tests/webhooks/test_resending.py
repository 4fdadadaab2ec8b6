"""Sending deliveries again: in Python, with the command, and in the dashboard."""

from contextlib import nullcontext
from datetime import UTC, datetime

import pytest
from click.testing import CliRunner

from batchq import App, BatchqError, Breaker, ConfigError, webhooks
from batchq.cli import resend as command
from batchq.client import resending
from batchq.webhooks import deliveries
from tests.support.dashboard import connect
from tests.webhooks.customers import URL, Customers
from tests.webhooks.customers import app as app
from tests.webhooks.customers import harness as harness
from tests.webhooks.customers import network as network
from tests.webhooks.deliveries import SECRET, open_circuits

#: An event in each state, with the receiver's answer. Two failures open the circuit.
OUTAGE = {"good": 200, "dead": 400, "retry": 503, "opens": 503, "held": 200}
OPTIONS = {"secrets": [SECRET], "backoff": ["6h"], "breaker": Breaker(2, "1h")}


@pytest.fixture
def resend(app, monkeypatch):
    """Run the command on the test's app, and return its output."""
    monkeypatch.setattr(command, "open_app", lambda *args, **options: nullcontext(app))
    return lambda *words: CliRunner().invoke(command.resend, words, catch_exceptions=False).output


def send(customers, endpoint, event, **options):
    """Publish an event, or enqueue it for a URL under the same id."""
    if endpoint == "acme:1":
        customers.set(URL)
        customers.publish(event)
    else:
        customers.deliver.options(job_id=f"{event}:acme:1", **options).enqueue(endpoint, {}, event_id=event)


def have_outage(customers, jobs, network, endpoint, events=OUTAGE):
    for event, network.status in events.items():
        send(customers, endpoint, event)
        jobs.run_pending()
        jobs.advance(0.01)
    network.status = 200
    network.take_accepted()


def sent_events(jobs, network):
    jobs.run_pending()
    return [webhook_id.partition(":")[0] for webhook_id in network.take_accepted()]


@pytest.mark.parametrize("endpoint", ["acme:1", URL])
def test_command_sends_an_endpoints_deliveries_in_any_state(app, jobs, network, resend, endpoint):
    customers = Customers(app, **OPTIONS)
    have_outage(customers, jobs, network, f"{URL}/other", {"other": 503})
    have_outage(customers, jobs, network, endpoint)
    send(customers, URL, "scheduled", delay="1d")
    assert resend(endpoint, "--since", "1h") == "sending 4\n"
    assert sorted(sent_events(jobs, network)) == ["dead", "held", "opens", "retry"]
    with pytest.raises(BatchqError, match="nothing to resend"):
        resend(endpoint, "--since", "1h")


@pytest.mark.parametrize("endpoint", ["acme:1", URL])
def test_command_sends_one_event_in_any_state(app, harness, network, resend, endpoint):
    have_outage(Customers(app, **OPTIONS), harness, network, endpoint, {"good-2": 400} | OUTAGE)
    for event in ("held", "retry", "good", "dead"):
        assert resend(endpoint, "--event", event) == "sending 1\n"
        assert sent_events(harness, network) == [event]


@pytest.mark.parametrize("endpoint", ["acme:1", URL])
def test_only_dead_deliveries_are_selected_by_their_time(app, harness, network, resend, endpoint):
    customers = Customers(app, **OPTIONS)
    have_outage(customers, harness, network, endpoint, {"retry": 503, "before": 400})
    began = datetime.fromtimestamp((app.store.now_ms() - 5) / 1000, UTC)
    have_outage(customers, harness, network, endpoint, {"after": 400})
    resend(endpoint, "--since", began.isoformat())
    assert sorted(sent_events(harness, network)) == ["after", "retry"]


def test_ordered_event_takes_the_earlier_one_from_another_url_of_its_sequence(app, harness, network, resend):
    customers = Customers(app, **OPTIONS, ordered=True, key=lambda url, body, **kwargs: "shop")
    have_outage(customers, harness, network, f"{URL}/1", {"first": 503})
    have_outage(customers, harness, network, f"{URL}/2", {"second": 200})
    resend(f"{URL}/2", "--event", "second")
    assert sent_events(harness, network) == ["first", "second"]


def test_group_selects_one_customer_of_a_shared_url_in_any_queue(app, harness, network, resend):
    customers = Customers(app, **OPTIONS)
    network.status = 400
    for group in ("acme", "globex"):
        send(customers, URL, group, group=group, queue="urgent")
    harness.run_pending()
    network.status = 200
    with pytest.raises(ConfigError, match="is empty"):
        resend(URL, "--since", "1h", "--job-group", "")
    resend(URL, "--since", "1h", "--job-group", "acme")
    assert sent_events(harness, network) == ["acme"]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["acme:1"], "either --event ID, or --since"),
        (["acme:1", "--event", "a", "--since", "1h"], "either --event ID, or --since"),
        (["example.org/hook", "--since", "1h"], "a whole URL"),
        (["acme:1", "--since", "1h"], "set BATCHQ_APP"),
    ],
)
def test_command_refuses_what_it_would_have_to_guess(run, words, message):
    run("resend", *words).refused(2, message)


def test_method_leaves_circuits_open(app, harness, network):
    customers = Customers(app, **OPTIONS)
    have_outage(customers, harness, network, "acme:1")
    assert customers.deliver.resend("acme", 1, since=datetime(2020, 1, 1, tzinfo=UTC)) == 3
    assert (sent_events(harness, network), open_circuits(app)) == ([], ["deliver/endpoint:acme:1"])
    harness.run_for("70m")
    assert sorted(sent_events(harness, network)) == ["dead", "held", "opens", "retry"]


def test_method_sends_an_ordered_event_after_the_earlier_one(app, harness, network):
    customers = Customers(app, **OPTIONS, ordered=True)
    have_outage(customers, harness, network, "acme:1", {"first": 503, "second": 200})
    assert customers.deliver.resend("globex", 1, event_id="second") == 0
    assert customers.deliver.resend("acme", 1, event_id="second") == 1
    assert sent_events(harness, network) == ["first", "second"]


@pytest.mark.parametrize("given", [{}, {"event_id": ""}, {"event_id": "a", "since": "1h"}])
def test_method_needs_either_an_event_or_a_time(app, harness, given):
    with pytest.raises(ConfigError):
        Customers(app).deliver.resend("acme", 1, **given)


@pytest.mark.parametrize("endpoint", ["acme:1", URL])
def test_row_with_a_closed_circuit_resends_the_retries_and_a_days_dead_deliveries(app, harness, network, endpoint):
    customers = Customers(app, **OPTIONS | {"breaker": Breaker(5)})
    have_outage(customers, harness, network, endpoint, {"old": 400})
    harness.advance("25h")
    have_outage(customers, harness, network, f"{URL}/other", {"other": 400})
    have_outage(customers, harness, network, endpoint, {"good": 200, "dead": 400, "a": 503, "b": 503})
    assert open_circuits(app) == []
    with connect(app) as client:
        assert client.press("/limits", "Resend") == "Sending 3 webhooks now."
    assert sorted(sent_events(harness, network)) == ["a", "b", "dead"]


def test_resend_says_that_nothing_waits_if_the_circuit_has_closed_before_the_answer(app, harness, network):
    have_outage(Customers(app, **OPTIONS), harness, network, URL, {"a": 503, "b": 503})
    with connect(app) as client:
        url = client.action("/limits", "Resend")
        question = client.ask(url)
        harness.run_for("2d")
        assert "No webhook is waiting" in client.ask(url, **question["params"])["message"]


def test_row_of_an_endpoint_whose_key_looks_like_an_address_resends_by_that_key(app, harness, network):
    have_outage(Customers(app, **OPTIONS, key=webhooks.host_of), harness, network, URL)
    with connect(app) as client:
        assert client.press("/limits", "Resend") == "Sending 4 webhooks now."


@pytest.mark.parametrize(
    ("key", "circuit"),
    [
        (webhooks.endpoint_of, "deliver:localhost:80"),
        (webhooks.endpoint_of, "deliver/endpoint:localhost:80/hook"),
        (webhooks.host_of, "deliver/endpoint:localhost:80"),
    ],
)
def test_row_decodes_only_the_deliveries_to_its_host(app, harness, network, monkeypatch, key, circuit):
    customers = Customers(app, **OPTIONS, key=key)
    have_outage(customers, harness, network, URL, {"other": 400})
    have_outage(customers, harness, network, "http://LocalHost/hook", {"dead": 400})
    have_outage(customers, harness, network, "http://localhost:80/hook", {"retry": 503})
    examined, circuits_of = [], resending.circuits_of
    monkeypatch.setattr(resending, "circuits_of", lambda *given: examined.append(given) or circuits_of(*given))
    found = deliveries.select_under_circuit(app.store, app.registry, "webhooks", circuit, 0)
    assert [job.kwargs["event_id"] for job in found] == ["retry", "dead"]
    assert len(examined) == 2


def test_row_whose_key_only_looks_like_a_host_resends_by_that_key(app, harness, network):
    have_outage(Customers(app, **OPTIONS, key=lambda *args, **kwargs: "tenant:7"), harness, network, URL)
    with connect(app) as client:
        assert client.press("/limits", "Resend") == "Sending 4 webhooks now."


def test_row_of_a_host_resends_published_deliveries(app, harness, network):
    have_outage(Customers(app, **OPTIONS), harness, network, "acme:1")
    assert len(deliveries.select_under_circuit(app.store, app.registry, "webhooks", "deliver:127.0.0.1:80", 0)) == 4


def test_page_of_a_delivery_resends_it_in_any_state(app, harness, network):
    have_outage(Customers(app, **OPTIONS), harness, network, "acme:1")
    with connect(app) as client:
        for event in ("held", "retry", "good", "dead"):
            assert client.press(f"/job?queue=webhooks&id={event}:acme:1", "Resend") == "Sending 1 webhook now."
            assert sent_events(harness, network) == [event]


@pytest.mark.parametrize("endpoint", ["acme:1", URL])
def test_page_of_a_dead_delivery_resends_the_dead_ones_of_its_endpoint(app, harness, network, endpoint):
    customers, refused = Customers(app, **OPTIONS), [f"evt-{n}" for n in range(30)]
    have_outage(customers, harness, network, f"{URL}/other", {"other": 400})
    have_outage(customers, harness, network, endpoint, {"good": 200} | dict.fromkeys(refused, 400))
    label = "Resend all to this endpoint"
    with connect(app) as client:
        assert "Resend" not in client.text("/limits")
        assert label not in client.text("/job?queue=webhooks&id=good:acme:1")
        assert client.press("/job?queue=webhooks&id=evt-7:acme:1", label) == "Sending 30 webhooks now."
    assert sent_events(harness, network) == refused


def test_dashboard_without_the_app_does_not_resend(url):
    with App(url) as app:
        Customers(app).deliver.publish("acme", {1: URL}, {}, event_id="evt")
        app.open_circuit("deliver/endpoint:acme:1", "webhooks")
    with App(url) as bare, connect(bare) as client:
        assert "Resend" not in client.text("/limits") + client.text("/job?queue=webhooks&id=evt:acme:1")
        assert "webhooks.register" in client.submit("/actions/resend?queue=webhooks&id=evt:acme:1&count=1").text
