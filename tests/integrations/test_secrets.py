"""Credentials stay out of a pool's log, the application's own log, and Sentry."""

import json

import pytest

from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.servers import free_port

pytestmark = pytest.mark.process

SENTRY = """
import logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from notes import note

class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            note(event)

# This is the default before version 3.
from_log = LoggingIntegration(event_level=logging.ERROR)
sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Transport, integrations=[from_log])
"""
TASKS = """
import logging, os
from batchq import App, webhooks

app = App()
deliver = webhooks.register(app, secrets=[os.environ["SIGNING"]], allow="127.0.0.1/32", max_attempts=1)
logging.getLogger("batchq").addHandler(logging.FileHandler("own.log"))

@app.job(max_attempts=2, backoff=[0])
def rates():
    invoice = "INV-" + str(4711)
    logging.getLogger("httpx").info("GET https://example.org/?api_key=%s", os.environ["KEY"])
    raise OSError("503 for https://ada:{KEY}@example.org/?api_key={KEY}".format(**os.environ))
"""
SEND = """
import os, sys
from tasks import deliver, rates
key = os.environ["KEY"]
rates.enqueue()
deliver.enqueue(f"{sys.argv[1]}/in/{key}-0000-1111-2222?token={key}", {"iban": key}, headers={"X-Auth": key})
"""
RECEIVE = """
import os
from starlette.testclient import TestClient
from batchq import App
from batchq.ingress.sources import Source
from batchq.ingress.web import make_web

def receive(request, secrets):
    del request, secrets
    raise LookupError("no such customer")

key = os.environ["KEY"]
web = make_web(App(), [Source(receive=receive, secrets=(key,))])
assert TestClient(web).post(f"/q/in/event?k={key}", json={"iban": key}, headers={"X-Sig": key}).status_code == 503
"""
SIGNING = "whsec_" + "QUJD" * 8


def test_pool_reports_failures_without_credentials(tmp_path):
    require("sentry_sdk")
    program = Program(tmp_path, {"tasks.py": SENTRY + TASKS}, KEY="tulip", SIGNING=SIGNING)
    program.run("-c", SEND, f"http://127.0.0.1:{free_port()}")
    console = program.burst().stderr
    events = json.dumps(program.notes())
    for text in (console, (tmp_path / "own.log").read_text(), events):
        assert "https://***@example.org/?api_key=***" in text
        assert "DeliveryFailed" in text
        assert "tulip" not in text
        assert SIGNING not in text
    assert "GET https://example.org/?api_key=***" in console
    assert "INV-4711" in events


def test_ingress_reports_a_fault_without_the_request(tmp_path):
    require("sentry_sdk")
    program = Program(tmp_path, {"receive.py": SENTRY + RECEIVE}, KEY="tulip")
    program.run("receive.py")
    events = json.dumps(program.notes())
    assert "no such customer" in events
    assert "tulip" not in events
