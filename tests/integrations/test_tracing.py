"""OpenTelemetry spans and context propagation from the enqueue to the handler."""

import re
import subprocess
import sys

import orjson
import pytest
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from batchq import App, Retry, current_job, fixed
from tests.support.waiting import DEADLINE_S

_EXPORTED = InMemorySpanExporter()


@pytest.fixture
def spans() -> InMemorySpanExporter:
    """Return the exporter, emptied. The tracer provider can be set only once per process."""
    if not isinstance(trace.get_tracer_provider(), TracerProvider):
        provider = TracerProvider()
        provider.add_span_processor(SimpleSpanProcessor(_EXPORTED))
        trace.set_tracer_provider(provider)
    _EXPORTED.clear()
    return _EXPORTED


def test_each_attempt_is_a_child_span_of_the_enqueueing_span(spans: InMemorySpanExporter) -> None:
    app = App()
    tracer = trace.get_tracer("test")

    @app.job(max_attempts=2, backoff=fixed(1))
    def deliver() -> None:
        with tracer.start_as_current_span("inside"):
            pass
        if current_job().attempt == 1:
            raise ValueError("no")

    with app.testing() as jobs:
        with tracer.start_as_current_span("request") as request:
            ref = deliver.enqueue()
        jobs.run_pending()
        jobs.run_for(2)
        job = app.get(ref.id)
        assert job is None
    found = [span for span in spans.get_finished_spans() if span.name == "deliver"]
    assert [span.attributes["batchq.attempt"] for span in found if span.attributes] == [1, 2]
    for span in found:
        assert span.context.trace_id == request.get_span_context().trace_id
        assert span.parent is not None
        assert span.parent.span_id == request.get_span_context().span_id
        assert span.attributes is not None
        assert span.attributes["messaging.message.id"] == ref.id
        assert span.kind is trace.SpanKind.CONSUMER
    assert [span.status.status_code.name for span in found] == ["ERROR", "UNSET"]
    assert found[0].events[0].name == "exception"
    inside = [span for span in spans.get_finished_spans() if span.name == "inside"]
    assert [span.parent.span_id for span in inside if span.parent] == [span.context.span_id for span in found]
    assert not trace.get_current_span().get_span_context().is_valid


def test_job_enqueued_without_a_span_starts_a_trace_and_retry_is_not_an_error(spans: InMemorySpanExporter) -> None:
    app = App()

    @app.job
    async def later(n: int) -> None:
        if n:
            raise Retry(after=60)

    with app.testing() as jobs:
        later.enqueue(1)
        [claimed] = jobs.run_pending()
        assert "trace" not in orjson.loads(claimed.outcome.claim.row)
    [span] = spans.get_finished_spans()
    assert span.parent is None
    assert span.status.status_code.name == "UNSET"


@pytest.mark.process
def test_opentelemetry_is_not_imported_unless_the_program_uses_it() -> None:
    code = (
        "import sys; from batchq import App; app = App()\n"
        "@app.job\n"
        "def f(): pass\n"
        "with app.testing() as jobs: f.enqueue(); jobs.run_pending()\n"
        "print([name for name in sys.modules if name.startswith('opentelemetry')])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout == "[]\n"


@pytest.mark.process
def test_no_span_is_created_until_a_provider_is_set() -> None:
    code = (
        "from opentelemetry import trace\n"
        "from opentelemetry.sdk.trace import TracerProvider\n"
        "from batchq import App; from batchq.integrations import opentelemetry as tracing; app = App()\n"
        "made, begin = [], tracing._begin\n"
        "tracing._begin = lambda ready: made.append(ready) or begin(ready)\n"
        "@app.job\n"
        "def f(): pass\n"
        "with app.testing() as jobs:\n"
        "    for _ in range(2):\n"
        "        f.enqueue(); jobs.run_pending(); print(len(made))\n"
        "        trace.set_tracer_provider(TracerProvider())\n"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout == "0\n1\n"


def test_batch_handler_span_links_to_each_enqueue(spans):
    app = App()

    @app.job(batch=5)
    def load(jobs):
        raise ValueError("no")

    with app.testing() as jobs:
        for _ in range(2):
            with trace.get_tracer("test").start_as_current_span("request"):
                ref = load.enqueue()
        jobs.run_pending()
        assert not re.search("batchq/(worker|integrations|core)/", app.get(ref.id).errors[0]["trace"])
    *requests, span = spans.get_finished_spans()
    assert [link.context.span_id for link in span.links] == [request.context.span_id for request in requests]
    assert span.attributes["messaging.batch.message_count"] == 2
    assert span.status.status_code.name == "ERROR"


def test_trace_state_and_baggage_reach_only_their_own_job(spans):
    app, seen = App(), []

    @app.job(max_attempts=1)
    def fail():
        seen.append((baggage.get_all(), trace.get_current_span().get_span_context().trace_state.to_header()))
        raise subprocess.SubprocessError

    headers = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": "vendor=a", "baggage": "tenant=7"}
    with app.testing() as jobs:
        token = context.attach(propagate.extract(headers))
        fail.enqueue()
        context.detach(token)
        fail.enqueue()
        jobs.run_pending()
    assert seen == [({"tenant": "7"}, "vendor=a"), ({}, "")]
    attributes = spans.get_finished_spans()[0].attributes
    assert attributes["messaging.operation.name"] == "process"
    assert attributes["error.type"] == "subprocess.SubprocessError"


def test_the_configured_propagator_decides_what_is_stored(spans, monkeypatch):
    monkeypatch.setattr(propagate, "_HTTP_TEXT_FORMAT", W3CBaggagePropagator())
    app = App()
    handler = app.job(name="noop")(lambda: None)
    with app.testing() as jobs, trace.get_tracer("test").start_as_current_span("request"):
        token = context.attach(baggage.set_baggage("tenant", "7"))
        handler.enqueue()
        context.detach(token)
        row = orjson.loads(jobs.run_pending()[0].claim.row)
    assert (row.get("trace"), row["otel"]) == (None, {"baggage": "tenant=7"})


def test_exception_of_a_span_has_no_credential_of_a_url(spans: InMemorySpanExporter) -> None:
    app = App()

    @app.job(max_attempts=1)
    def fetch(key: str) -> None:
        raise OSError(f"503 for https://example.org/rates?api_key={key}")

    with app.testing(inline=True):
        fetch.enqueue("tulip")
    [span] = spans.get_finished_spans()
    assert span.events[0].attributes["exception.message"].endswith("api_key=***")
    assert "tulip" not in span.to_json()
