"""A customer reads the true cause of a failure, and nothing about the sender's own systems."""

import socket
import ssl

import pytest

from batchq import JobTimeout, Middleware
from batchq.webhooks import answers
from batchq.webhooks.client import Client
from tests.support.receiver import Receiver
from tests.support.servers import free_port
from tests.webhooks.customers import URL, Customers
from tests.webhooks.customers import app as app
from tests.webhooks.customers import harness as harness
from tests.webhooks.customers import network as network
from tests.webhooks.deliveries import make_certificate, responding
from tests.webhooks.deliveries import receiver as receiver


def answer_of(app, harness, url, **options):
    customers = Customers(app, **options)
    customers.set(url)
    customers.publish("evt", body={})
    harness.run_pending()
    return customers.answers()["evt"][1]


def test_closed_port(app, jobs):
    assert answer_of(app, jobs, f"http://127.0.0.1:{free_port()}/") == answers.REFUSED


def test_unknown_name_and_private_address_share_an_answer(app, harness, receiver, monkeypatch):
    def getaddrinfo(*args, **kwargs):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    for name, url in (("unknown", "https://gone.example/"), ("private", receiver.url)):
        assert answer_of(app, harness, url, name=name, queue=name, allow=()) == answers.NO_ADDRESS


@pytest.mark.parametrize("response", [b"", b"not HTTP\r\n\r\n"])
def test_receiver_that_hangs_up(app, harness, response):
    with responding(response, stays_open=False) as url:
        assert answer_of(app, harness, url) == answers.HUNG_UP


def test_receiver_that_never_answers(app, harness, network):
    def respond(path, webhook_id):
        raise TimeoutError

    network.respond = respond
    assert answer_of(app, harness, URL, timeout=7) == answers.NO_ANSWER.format(7)


def test_receiver_without_tls(app, harness, receiver, monkeypatch):
    # The receiver would otherwise wait for the end of a line in the handshake.
    server = receiver._server.RequestHandlerClass
    monkeypatch.setattr(server, "handle", lambda self: self.request.recv(4096) and self.wfile.write(b"HTTP/1.1 400\n"))
    assert answer_of(app, harness, receiver.url.replace("http:", "https:")) == answers.NO_TLS


@pytest.mark.process
def test_rejected_certificate_has_its_reason_and_only_operators_get_advice(app, harness, tmp_path):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*make_certificate(tmp_path))
    receiver = Receiver(context)
    try:
        assert answer_of(app, harness, receiver.url) == answers.CERTIFICATE.format("self-signed certificate")
    finally:
        receiver.close()
    assert "a copy of certifi's bundle" in app.get("evt:acme:1").errors[0]["error"]


@pytest.mark.parametrize(("status", "expected"), [(502, "502"), (407, answers.OUR_SIDE)])
def test_page_of_a_proxy_is_not_shown(app, harness, status, expected):
    with responding(b"HTTP/1.1 %d egress-3\r\nContent-Length: 8\r\n\r\negress-3" % status) as proxy:
        assert answer_of(app, harness, f"http://127.0.0.1:{free_port()}/", proxy=proxy) == expected


def test_answer_survives_middleware_that_replaces_the_error(app, harness, network):
    class Wrapping(Middleware):
        async def acall(self, call_next, invocation):
            try:
                return await call_next(invocation)
            except Exception as error:
                raise RuntimeError("shard 3") from error

    app.add_middleware(Wrapping())
    network.status = 503
    assert answer_of(app, harness, URL) == "503 Reason"


def test_interrupted_attempt_is_not_called_unsent(app, harness, monkeypatch):
    async def post(*args):
        raise JobTimeout("the request has used up the time that a slow look-up left")

    monkeypatch.setattr(Client, "post", post)
    assert "may have received the event" in answer_of(app, harness, URL)


@pytest.mark.parametrize("kind", ["WorkerCrashed", "WorkerLost", "Interrupted"])
def test_attempt_of_an_ended_worker_is_not_called_unsent(kind):
    ended = {"kind": kind, "error": "worker-3"}
    assert "may have received the event" in answers.last_answer([ended])
    assert "may have received the event" in answers.last_answer([{"kind": "Expired"}, ended])


def test_outage_of_the_receiver_is_never_blamed_on_the_sender(app, harness, network):
    customers = Customers(app, max_attempts=3, backoff=["1m"])
    customers.set(URL)
    network.status = 503
    for number in range(40):
        customers.publish(number)
    harness.run_for("1h")
    assert set(customers.answers().values()) == {("failed", "503 Reason"), ("failed", answers.HELD_BACK)}


def test_expired_delivery_shows_its_last_failure_or_that_it_expired(app, harness, network):
    customers = Customers(app, expires="1m", backoff=["1h"])
    customers.set(URL)
    network.status = 503
    customers.publish("tried")
    harness.run_pending()
    app.pause("webhooks")
    customers.publish("untried")
    harness.run_for("5m")
    app.resume("webhooks")
    harness.run_for("2h")
    assert customers.answers() == {"tried": ("failed", "503 Reason"), "untried": ("failed", answers.EXPIRED)}


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        ("DeliveryFailed", "502 Bad Gateway: egress-3", "502"),
        ("DeliveryFailed", "ClientConnectorError: egress-3", "The endpoint gave no answer."),
        ("Dead", "The endpoint's URL is invalid. Use https://HOST/PATH, without a user or password.", "The endpoint's"),
        ("SenderFailed", "407 egress-3", answers.OUR_SIDE),
    ],
)
def test_error_of_an_earlier_release_shows_only_a_status_or_a_fixed_sentence(kind, text, expected):
    answer = answers.last_answer([{"kind": kind, "error": text}])
    assert answer.startswith(expected)
    assert "egress" not in answer
