"""Credentials stay out of a pool's log, the application's own log, and Sentry."""

import json
from collections import defaultdict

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
sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Transport, integrations=[from_log], attach_stacktrace=True)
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


REPEATING = """
import logging, traceback, types
from batchq import App
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter(out=open("spans.txt", "a"))))
trace.set_tracer_provider(provider)

class Exporter(logging.Handler):
    def emit(self, record):
        if record.exc_info:
            note({"exported": traceback.format_exception(*record.exc_info)})

logging.basicConfig(level="INFO")
logging.getLogger().addHandler(Exporter())
app = App()

@app.job(max_attempts=1)
async def log_in(form: dict, url):
    given = form.pop("password")
    logging.info("trying %s", given)
    account = types.SimpleNamespace(key=given)
    logging.error("nothing was raised", exc_info=True, extra={"account": account})
    try:
        raise KeyError(given)
    except KeyError as error:
        logging.exception("no luck")
        raise RuntimeError(f"the login with {given} failed") from error

@app.job(batch=5, max_attempts=1, bisect=False)
def store(jobs):
    logging.info("storing %s", [job.kwargs for job in jobs])
    raise ValueError(f"cannot store {[job.kwargs for job in jobs]}")

@app.on_dead
def tell(job):
    if job.job == "log_in":
        raise OSError(f"cannot report {job.args}")
"""
SEND_REPEATING = """
import os
from tasks import app, log_in, store
key = os.environ["KEY"]
log_in.options(job_id="order" * 4).enqueue({"password": key}, "https://example.org/" + "order" * 4)
store.enqueue_many([store.bind(api_key=f"{n}{key}") for n in range(2)])
with open("rows.csv", "w") as file:
    file.write(f"name,token\\nann,7{key}\\nbob,8{key}\\n")
app.import_file("rows.csv", store, pack=True)
"""
STORED = """
from tasks import app
print([job.errors for job in app.jobs(state="dead")], list(app.runs()))
"""


def test_masked_argument_is_in_no_other_text_of_a_pool(tmp_path):
    require("sentry_sdk", "opentelemetry.sdk")
    program = Program(tmp_path, {"tasks.py": SENTRY + REPEATING}, KEY="vK7pQ2wZ9x")
    program.run("-c", SEND_REPEATING)
    texts = {"log": program.burst().stderr, "stored": program.run("-c", STORED).stdout}
    texts |= {"spans": (tmp_path / "spans.txt").read_text(), "sent": json.dumps(program.notes())}
    for name, text in texts.items():
        assert "vK7pQ2wZ9x" not in text, name
        assert all(part in text for part in ("the login with *** failed", "'api_key': '***'", "'token': '***'")), name
    assert "cannot report [{'password': '***'}, " in texts["log"]
    [event] = [one for [one] in program.notes() if "log_in" in str(one.get("contexts", {}).get("batchq"))]
    assert event["contexts"]["batchq"]["job"] == "order" * 4
    assert [error["type"] for error in event["exception"]["values"]] == ["KeyError", "RuntimeError"]
    assert event["exception"]["values"][-1]["stacktrace"]["frames"][-1]["function"] == "log_in"


TELEMETRY = """
import logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from batchq import App
from notes import note

class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            note(item.type, item.get_bytes().decode())

def own_hook(item, hint):
    item["attributes"]["copy"] = "copied " + item["attributes"]["key"]
    return item

sentry_sdk.init(
    "http://key@127.0.0.1:1/1", transport=Transport, traces_sample_rate=1.0, auto_enabling_integrations=False,
    integrations=[LoggingIntegration(event_level=logging.ERROR)], before_send_log=own_hook, before_send_span=own_hook,
)
app, log = App(), logging.getLogger("shop")

class Refused(Exception):
    def __init__(self, message, status):
        super().__init__(message)
        self.message, self.status = message, status

def is_worth_logging(record):
    kind, error, _ = record.exc_info
    if kind is Refused:
        note("filtered", error.message)
    return kind is not Refused or error.status != 404

log.addFilter(is_worth_logging)

@app.job(max_attempts=1)
def sync(api_key: str):
    with sentry_sdk.start_span(name=f"call {api_key}", attributes={"key": api_key}):
        sentry_sdk.logger.info(f"sending {api_key}", attributes={"key": api_key})
    # The application's hook fails for this span.
    with sentry_sdk.start_span(name=f"other {api_key}"):
        pass
    try:
        raise Refused(f"gone {api_key}", 404)
    except Refused:
        log.exception("skipped")
    raise ExceptionGroup("both", [PermissionError(f"403 for {api_key}")])
"""


def test_spans_logs_filters_and_groups_work_without_the_secret(tmp_path):
    require("sentry_sdk")
    import sentry_sdk

    if sentry_sdk.VERSION < "3":
        pytest.skip("needs sentry-sdk 3")
    program = Program(tmp_path, {"tasks.py": TELEMETRY})
    program.run("-c", "from tasks import sync; sync.enqueue('tulip-4711')")
    console = program.burst().stderr
    sent = defaultdict(str)
    for kind, text in program.notes():
        sent[kind] += text
    assert "tulip" not in console + repr(sent)
    assert sent["filtered"] == "gone ***"
    assert all(text in sent["span"] for text in ("call ***", "copied ***", "other ***"))
    assert all(text in sent["log"] for text in ("sending ***", "copied ***"))
    errors = json.loads(sent["event"])["exception"]["values"]
    assert {error["type"]: error["value"] for error in errors}["PermissionError"] == "403 for ***"
