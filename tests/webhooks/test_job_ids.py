"""One `job_id` for the deliveries to several endpoints."""

import asyncio

import pytest

from batchq import App, ConfigError
from batchq.webhooks import register
from batchq.webhooks.job_ids import MAX_IDS

FIRST, SECOND = "http://127.0.0.1/a", "http://127.0.0.1/b"


@pytest.fixture
def deliver():
    with App("memory:") as app:
        yield register(app)


def test_next_delivery_with_the_same_id_needs_the_same_url(deliver):
    call = deliver.options(job_id="event-7")
    assert [call.enqueue(FIRST, {}).created for _ in range(2)] == [True, False]
    with pytest.raises(ConfigError, match="Include the endpoint"):
        call.enqueue(url=SECOND, body={})
    with pytest.raises(ConfigError, match="Include the endpoint"):
        asyncio.run(call.aenqueue(SECOND, {}))


def test_loop_can_be_repeated_with_a_corrected_url(deliver):
    def publish(*urls):
        return [deliver.options(job_id=f"event-7-{n}").enqueue(url, {}).created for n, url in enumerate(urls)]

    assert publish(FIRST, SECOND) == [True, True]
    assert publish(f"{FIRST}/new", SECOND, f"{SECOND}/other") == [False, False, True]


@pytest.mark.parametrize("events", [2, MAX_IDS + 1])
def test_loop_over_endpoints_with_the_events_inside_is_refused(deliver, events):
    for event in range(events):
        deliver.options(job_id=f"event-{event}").enqueue(FIRST, {})
    for event in (0, events - 1):
        with pytest.raises(ConfigError, match="Include the endpoint"):
            deliver.options(job_id=f"event-{event}").enqueue(SECOND, {})


def test_refused_delivery_leaves_its_id_free(deliver):
    call = deliver.options(job_id="event-7")
    with pytest.raises(TypeError):
        call.enqueue(FIRST, object())
    assert call.enqueue(SECOND, {}).created
