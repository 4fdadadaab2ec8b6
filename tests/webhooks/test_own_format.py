"""An existing sender's requests: its signature, header names, methods and credentials."""

import hmac
from base64 import b64encode
from typing import get_type_hints

import pytest

from batchq import ConfigError, webhooks
from batchq.webhooks.client import Client, Response
from tests.webhooks.customers import URL, Customers
from tests.webhooks.customers import app as app
from tests.webhooks.customers import harness as harness
from tests.webhooks.deliveries import SECRET
from tests.webhooks.deliveries import receiver as receiver


def sign(content, secrets, event_id):
    return {"X-Shop-Signature": hmac.digest(secrets[0].encode(), content, "sha256").hex()}


@pytest.fixture
def sent(monkeypatch):
    """The method and the headers of each request, whose names keep their case."""
    requests = []

    async def post(self, url, content, headers, method):
        requests.append((method, headers))
        return Response(200, "OK", {}, "")

    monkeypatch.setattr(Client, "post", post)
    return requests


@pytest.mark.parametrize("event_id", [42, 0])
def test_sign_gets_the_event_id_as_text(app, harness, receiver, event_id):
    customers = Customers(app, sign=lambda content, secrets, event_id: {"X-Event": event_id}, secrets=["any text"])
    customers.deliver.enqueue(receiver.url, {}, event_id=event_id)
    harness.run_pending()
    assert [got.headers["x-event"] for got in receiver.got] == [str(event_id)]


def test_own_signature_replaces_the_standard_one_for_both_kinds_of_deliveries(app, harness, receiver):
    customers = Customers(app, sign=sign, secrets=["", "any text"])
    customers.set(receiver.url, secret="any text")
    customers.publish("evt", body='{"id": 7}')
    customers.deliver.enqueue(receiver.url, '{"id": 7}')
    harness.run_pending()
    expected = hmac.digest(b"any text", b'{"id": 7}', "sha256").hex()
    assert [got.headers["x-shop-signature"] for got in receiver.got] == [expected] * 2
    assert not [got for got in receiver.got if "webhook-signature" in got.headers]


def test_sign_may_set_the_id_but_not_the_framing(app, harness, sent):
    customers = Customers(app, sign=lambda content, secrets, event_id: {"Webhook-Id": event_id, "Host": "other"})
    customers.set(URL)
    customers.publish("evt")
    harness.run_pending()
    [(_, headers)] = sent
    assert headers["Webhook-Id"] == "evt"
    assert headers.keys().isdisjoint({"webhook-id", "Host"})


def quotes_the_secret(content, secrets, event_id):
    raise ValueError(f"cannot use {secrets[0].encode()}")


@pytest.mark.parametrize(
    "faulty",
    [quotes_the_secret, lambda *_: None, lambda *_: {}, lambda *_: {"X-Sig": ""}, lambda *_: {"X-Sig": b"bytes"}],
    ids=["raises", "None", "no header", "empty header", "bytes"],
)
def test_faulty_sign_sends_nothing_until_it_is_repaired(app, harness, sent, faulty):
    current = [faulty]
    customers = Customers(app, sign=lambda *args: current[0](*args))
    customers.set(URL, secret="tulip")
    customers.publish("evt")
    harness.run_pending()
    assert sent == []
    assert "tulip" not in str(app.get("evt:acme:1").errors)
    assert "our side" in customers.answers()["evt"][1]
    current[0] = sign
    harness.run_for("1m")
    assert len(sent) == 1


@pytest.mark.parametrize(("allow_unsigned", "status"), [(None, "failed"), (True, "delivered")])
def test_empty_secret_counts_as_missing(app, harness, sent, allow_unsigned, status):
    customers = Customers(app, sign=lambda *_: {}, allow_unsigned=allow_unsigned)
    customers.set(URL, secret="")
    customers.publish("evt")
    harness.run_pending()
    assert customers.answers()["evt"][0] == status
    assert len(sent) == (status == "delivered")


@pytest.mark.parametrize(
    ("own_sign", "expected"),
    [(sign, {"X-Shop": "common", "X-Event": "paid", "X-TENANT": "endpoint"}), (None, None)],
)
def test_headers_are_merged_without_regard_to_case(app, harness, sent, own_sign, expected):
    customers = Customers(app, sign=own_sign, headers={"X-Shop": "common", "x-event": "common"})
    customers.set(URL, headers={"X-TENANT": "endpoint"})
    customers.deliver.publish("acme", {1: URL}, {}, event_id="evt", headers={"X-Event": "paid", "X-Tenant": "event"})
    harness.run_pending()
    [(_, headers)] = sent
    found = {name: value for name, value in headers.items() if name.lower() in ("x-shop", "x-event", "x-tenant")}
    assert found == (expected or {"x-shop": "common", "x-event": "paid", "x-tenant": "endpoint"})


def test_invalid_header_of_an_event_is_refused(app, harness):
    with pytest.raises(ConfigError, match="X-Event"):
        Customers(app).deliver.publish("acme", {1: URL}, {}, event_id="evt", headers={"X-Event": "a\r\nb"})
    assert not list(app.jobs())


def test_endpoint_chooses_its_method_and_an_unknown_one_waits_for_its_repair(app, harness, sent):
    customers = Customers(app)
    customers.rows["acme", 1] = webhooks.Endpoint(URL, [SECRET], method="CONNECT")
    customers.publish("evt")
    harness.run_pending()
    customers.rows["acme", 1] = webhooks.Endpoint(URL, [SECRET], method="PUT")
    harness.run_for("1m")
    assert [method for method, _ in sent] == ["PUT"]


@pytest.mark.parametrize(("login", "pair"), [("shopper:p%40ssword@1", "shopper:p@ssword@1"), ("token7", "token7:")])
def test_credentials_in_a_pasted_url_become_basic_authentication(app, harness, receiver, login, pair):
    customers = Customers(app)
    customers.set(f" {receiver.url.replace('://', f'://{login}@')}/status/400\n", headers={"X-Echo": "0"})
    customers.publish("evt")
    harness.run_pending()
    encoded = b64encode(pair.encode()).decode()
    assert [(got.path, got.headers["authorization"]) for got in receiver.got] == [("/status/400", f"Basic {encoded}")]
    job = app.get("evt:acme:1")
    stored = str((job.args, job.kwargs, job.errors, app.runs("evt")))
    assert not [value for value in (login, encoded) if value in stored]


async def async_sign(content, secrets, event_id):
    return {}


@pytest.mark.parametrize("invalid", [async_sign, lambda content: {}, "sha256"])
def test_invalid_sign_is_refused(app, invalid):
    with pytest.raises(ConfigError, match="Invalid sign"):
        webhooks.register(app, sign=invalid)


def test_annotations_of_register_can_be_evaluated():
    assert {"sign", "ssl_context"} <= get_type_hints(webhooks.register).keys()
