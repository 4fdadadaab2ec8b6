"""`on_attempt` gets a record of each request that is safe to store and to show."""

import asyncio
import ssl
from types import SimpleNamespace
from uuid import UUID

import pytest

from batchq import App, ConfigError, Middleware, StoreUnavailable, webhooks
from batchq.client import transactions
from batchq.core.reporting.masking import MASK
from batchq.handler import Call
from batchq.webhooks import answers, attempts
from tests.support.program import Program
from tests.support.receiver import Receiver
from tests.support.servers import free_port
from tests.webhooks.customers import URL, Customers
from tests.webhooks.customers import app as app
from tests.webhooks.customers import harness as harness
from tests.webhooks.customers import network as network
from tests.webhooks.deliveries import make_certificate
from tests.webhooks.deliveries import receiver as receiver

POOL = """
import os
from batchq import App, webhooks
from notes import note

app = App()

@app.job
def save(attempt: webhooks.Attempt):
    note(attempt["event_id"], attempt["status"], attempt["request_headers"]["X-Signature"])

deliver = webhooks.register(
    app,
    endpoints=lambda customer, endpoint_id: webhooks.Endpoint(os.environ["URL"], ["tulip"]),
    sign=lambda content, secrets, event_id: {"X-Signature": f"{secrets[0]} {event_id}"},
    on_attempt=save,
    allow="127.0.0.1/32",
)

if __name__ == "__main__":
    deliver.publish_many({"customer": 1, "urls": {1: os.environ["URL"]}, "body": n, "event_id": n} for n in range(30))
"""


def logged(app, **options):
    """Return the customers, and the list that gets their attempts."""
    log = []

    @app.job
    def save(attempt: webhooks.Attempt):
        log.append(attempt)

    return Customers(app, on_attempt=save, **options), log


def test_each_attempt_is_logged_with_its_response(app, jobs, receiver):
    customer = UUID(int=7)
    customers, log = logged(app, backoff=["1m"])
    customers.set(f"{receiver.url}/status/302?Location=/moved", customer)
    customers.publish("evt", customer, body={"id": 7})
    jobs.run_pending()
    customers.set(f"{receiver.url}/long", customer)
    jobs.run_for("2m")
    assert [(one["number"], one["status"]) for one in log] == [(1, 302), (2, 200)]
    first, second = log
    assert (first["customer"], first["endpoint_id"], first["event_id"]) == (str(customer), 1, "evt")
    assert first["body"] == '{"id":7}'
    assert "Location" in first["response_headers"]
    assert second["answer"].count("x") == 2000


def test_attempt_has_no_secret_even_if_the_receiver_repeats_them(app, harness, receiver):
    def sign(content, secrets, event_id):
        return {"X-Check": "digest-of-body", "X-Plain": secrets[0]}

    customers, log = logged(app, sign=sign)
    url = f"{receiver.url.replace('://', '://shopper:rosebud@')}/status/503?Set-Cookie=session1&X-Back=crocus"
    customers.set(url, secret="tulip7", headers={"X-Echo": "0", "X-Own": "orchid", "Content-Type": "text/xml"})
    headers = {"X-Event": "paid", "X-Api-Key": "violet"}
    customers.deliver.publish("acme", {1: url}, "<a/>", event_id="evt", headers=headers)
    harness.run_pending()
    [attempt] = log
    secrets = "digest-of-body", "tulip7", "rosebud", "c2hvcHBlcj", "session1", "crocus", "orchid", "violet", "/status/"
    assert [one for one in secrets if one in str(attempt)] == []
    shown = {"Content-Type": "text/xml", "X-Event": "paid", "X-Own": MASK, "X-Check": MASK, "Authorization": MASK}
    assert shown.items() <= attempt["request_headers"].items()
    assert "paid" in attempt["answer"]


def test_attempt_without_a_response_says_why(app, harness):
    customers, log = logged(app)
    customers.set(f"http://127.0.0.1:{free_port()}/")
    customers.publish("evt", body=b"\0\xff")
    harness.run_pending()
    assert [(one["status"], one["answer"], one["body"]) for one in log] == [(None, answers.REFUSED, "\ufffd" * 2)]


def test_attempt_behind_a_proxy_has_only_the_status(app, harness, receiver):
    # The receiver acts as the proxy, and so does not recognize its path.
    customers, log = logged(app, proxy=receiver.url)
    customers.set(f"http://127.0.0.1:{free_port()}/?Via=egress")
    customers.publish("evt")
    harness.run_pending()
    assert [(one["status"], one["response_headers"]) for one in log] == [(200, {})]


def test_body_that_does_not_fit_is_left_out(network):
    app = App("memory:", max_payload="4KiB")
    customers, log = logged(app)
    with app.testing() as jobs:
        customers.set(URL)
        customers.publish("evt", body=['"' * 1500])
        jobs.run_pending()
    assert [(one["status"], one["body"]) for one in log] == [(200, None)]


def test_store_that_refuses_the_attempt_does_not_repeat_the_delivery(app, harness, network, monkeypatch):
    async def refuse(*args):
        raise StoreUnavailable("down")

    customers, log = logged(app)
    monkeypatch.setattr(Call, "aenqueue", refuse)
    customers.set(URL)
    customers.publish("evt")
    harness.run_for("1h")
    assert (network.accepted, log) == (["evt:acme:1"], [])


def test_delivery_does_not_wait_for_a_store_that_hangs(monkeypatch):
    async def run():
        is_back, stored = asyncio.Event(), asyncio.Queue()

        async def aenqueue(attempt):
            await is_back.wait()
            stored.put_nowait(attempt)

        await attempts.AttemptLog(App("memory:"), SimpleNamespace(aenqueue=aenqueue)).add(None, None, "evt", 0, "")
        is_back.set()
        return await stored.get()

    monkeypatch.setattr(attempts, "WAIT_S", 0)
    monkeypatch.setattr(attempts, "_describe", lambda *args: "attempt")
    assert asyncio.run(run()) == "attempt"


def test_attempt_does_not_wait_for_a_transaction_of_middleware(app, harness, network, monkeypatch):
    class Atomic(Middleware):
        async def acall(self, call_next, invocation):
            never_committed = SimpleNamespace(add=lambda work: None, has_written=lambda: True)
            with monkeypatch.context() as patch:
                patch.setattr(transactions, "finders", [lambda: never_committed])
                return await call_next(invocation)

    app.add_middleware(Atomic())
    customers, log = logged(app)
    customers.set(URL)
    customers.publish("evt")
    network.status = 503
    harness.run_pending()
    assert [one["status"] for one in log] == [503]


def test_invalid_on_attempt_is_refused(app):
    save = app.job(name="save")(lambda attempt: None)
    pair = app.job(name="pair")(lambda attempt, other: None)
    for invalid, remedy in ((print, "@app.job"), (save.options(queue="webhooks"), "move it"), (pair, "one argument")):
        with pytest.raises(ConfigError, match=remedy):
            Customers(app, on_attempt=invalid)
    with pytest.raises(ConfigError, match="endpoints"):
        webhooks.register(app, on_attempt=save)


@pytest.mark.process
def test_pool_signs_and_logs_each_delivery_over_https(tmp_path):
    certificate, key = make_certificate(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    receiver = Receiver(context)
    try:
        program = Program(tmp_path, {"tasks.py": POOL}, URL=f"{receiver.url}/hook", SSL_CERT_FILE=str(certificate))
        program.run("tasks.py")
        program.burst()
    finally:
        receiver.close()
    events = sorted(map(str, range(30)))
    sent = sorted((got.path, got.headers["x-signature"]) for got in receiver.got)
    assert sent == [("/hook", f"tulip {event}") for event in events]
    assert sorted(program.notes()) == [[event, 200, MASK] for event in events]
