"""Runs delivery attempts against a receiver on loopback."""

import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from batchq import App
from batchq.webhooks import register
from tests.support.dependencies import unavailable
from tests.support.receiver import Receiver

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    server = Receiver()
    yield server
    server.close()


def attempt(url, headers=None, **options):
    """Run one attempt. Return the job, or None if it completed."""
    app = App("memory:")
    deliver = register(app, **({"private": True} | options))
    with app.testing() as jobs:
        ref = deliver.options(job_id="a.ok").enqueue(url, {}, headers=headers)
        jobs.run_pending()
        return ref.get()


def open_circuits(app):
    return [limiter.name for limiter in app.store.gates("webhooks") if limiter.phase != "closed"]


@contextmanager
def responding(*responses, stays_open=True):
    """Yield the URL of a server that answers the requests of one connection with these bytes."""

    def respond():
        with suppress(OSError), server.accept()[0] as connection:
            for response in responses:
                request = b""
                while not request.endswith(b"\r\n\r\n" if request.startswith(b"CONNECT") else b"{}"):
                    if not (part := connection.recv(4096)):
                        return
                    request += part
                connection.sendall(response)
            if stays_open:
                connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=respond, daemon=True).start()
        yield f"http://127.0.0.1:{server.getsockname()[1]}/"


def make_certificate(folder):
    """Return the paths of a self-signed certificate for 127.0.0.1 and of its key."""
    openssl = shutil.which("openssl") or unavailable("openssl is not on PATH")
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=test -keyout key -out cert"
    subprocess.run([openssl, *request.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=folder, check=True)
    return folder / "cert", folder / "key"
