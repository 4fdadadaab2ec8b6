"""A worker keeps a connection to each recent host."""

import resource
import socket
import ssl
import threading
import time
from contextlib import closing, contextmanager

import aiohttp
import pytest
from yarl import URL

from batchq import App
from batchq.webhooks import register
from batchq.webhooks.client import Client
from batchq.webhooks.guard import Guard
from batchq.worker import caller
from tests.support.waiting import DEADLINE_S
from tests.webhooks.customers import Customers
from tests.webhooks.deliveries import SECRET, attempt, make_certificate
from tests.webhooks.deliveries import receiver as receiver


@contextmanager
def closing_receiver(tls=None):
    """Yield the URL of a server that answers two connections, and a function that closes the current one."""
    answered = threading.Barrier(2, timeout=DEADLINE_S)
    connections = []

    def respond():
        for _ in range(2):
            connection = server.accept()[0]
            if tls:
                connection = tls.wrap_socket(connection, server_side=True)
            while connection.recv(1) not in (b"}", b""):
                pass
            connection.sendall(b"HTTP/1.1 204 No Content\r\n\r\n")
            connections.append(connection)
            answered.wait()

    def close_idle_connection():
        answered.wait()
        with connections.pop() as connection:
            if tls:
                # Like nginx, announce the end without waiting for a reply.
                connection.setblocking(False)
                with pytest.raises(ssl.SSLWantReadError):
                    connection.unwrap()
        time.sleep(caller.IDLE_S)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=respond, daemon=True).start()
        yield f"{'https' if tls else 'http'}://127.0.0.1:{server.getsockname()[1]}/", close_idle_connection


@pytest.fixture(params=["http", pytest.param("https", marks=pytest.mark.process)])
def contexts(request, tmp_path):
    """The TLS contexts of a server and its client."""
    if request.param == "http":
        return None, None
    certificate, key = make_certificate(tmp_path)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(certificate, key)
    return server, ssl.create_default_context(cafile=certificate)


def test_worker_without_concurrency_notices_that_an_idle_connection_was_closed(contexts):
    server_tls, client_tls = contexts
    client = Client(Guard(private=True), DEADLINE_S, tls=client_tls)
    with closing_receiver(server_tls) as (url, close_idle_connection), closing(caller.Caller()) as worker:
        for _ in range(2):
            assert worker.wait_for(client.post(URL(url), b"{}", {})).status == 204
            close_idle_connection()


def test_harness_notices_that_an_idle_connection_was_closed(contexts):
    server_tls, client_tls = contexts
    app = App("memory:")
    deliver = register(app, private=True, ssl_context=client_tls)
    with closing_receiver(server_tls) as (url, close_idle_connection), app.testing() as jobs:
        for _ in range(2):
            ref = deliver.enqueue(url, {})
            jobs.run_pending()
            assert ref.get() is None
            close_idle_connection()


@pytest.mark.parametrize(
    ("soft", "hard", "expected"),
    [
        (256, resource.RLIM_INFINITY, 1024),
        (256, 4096, 1024),
        (256, 512, 512),
        (2048, 4096, 2048),
        (resource.RLIM_INFINITY, resource.RLIM_INFINITY, resource.RLIM_INFINITY),
    ],
)
def test_delivery_raises_only_a_low_limit_of_open_files(receiver, monkeypatch, soft, hard, expected):
    """The limits are imitated, because a process cannot raise its hard limit again."""
    limits = {resource.RLIMIT_NOFILE: (soft, hard)}
    monkeypatch.setattr(resource, "getrlimit", limits.__getitem__)
    monkeypatch.setattr(resource, "setrlimit", limits.__setitem__)
    assert attempt(receiver.url) is None
    assert limits == {resource.RLIMIT_NOFILE: (expected, hard)}


def test_tracer_sees_only_the_origin_of_a_published_delivery(receiver, monkeypatch):
    wrapped, traced = [], []
    create, request = aiohttp.ClientSession.__init__, aiohttp.ClientSession._request

    async def on_start(session, context, params):
        traced.append(params.url.path)

    def create_with_tracer(self, **options):
        tracer = aiohttp.TraceConfig()
        tracer.on_request_start.append(on_start)
        create(self, trace_configs=[tracer], **options)

    def wrap(self, method, url, **options):
        wrapped.append(url.path_qs)
        return request(self, method, url, **options)

    monkeypatch.setattr(aiohttp.ClientSession, "__init__", create_with_tracer)
    monkeypatch.setattr(aiohttp.ClientSession, "_request", wrap)
    app = App("memory:")
    customers = Customers(app, secrets=[SECRET])
    customers.set(f"{receiver.url}/private?key=1")
    with app.testing(inline=True):
        customers.publish("evt")
        customers.deliver.enqueue(f"{receiver.url}/own", {})
    assert [got.path for got in receiver.got] == ["/private", "/own"]
    assert (wrapped, traced) == (["/", "/own"], ["/own"])
