"""Responses that are not valid HTTP."""

import pytest

from batchq import App, State
from batchq.webhooks import register
from tests.webhooks.deliveries import attempt, responding

INVALID_HEADERS = [
    b"content-length: 2\r\ncontent-length: 2\r\n\r\nok",
    b"content-length: 7\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
    b"x powered by: hunter2\r\ncontent-length: 0\r\n\r\n",
]


@pytest.mark.parametrize(
    ("response", "stays_open"),
    [
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok", True),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok", False),
        (b"HTTP/1.1 204 No Content\r\ncontent-length: 4\r\n\r\nok\r\n", True),
        (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nnot a chunk\r\n", True),
        *((b"HTTP/1.1 200 OK\r\n" + headers, True) for headers in INVALID_HEADERS),
        (b"HTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\nHTTP/1.1 202\r\n" + INVALID_HEADERS[0], True),
    ],
)
def test_2xx_completes_the_job_whatever_follows(monkeypatch, response, stays_open):
    monkeypatch.setattr("batchq.webhooks.client.BODY_TIMEOUT_S", 0.05)
    with responding(response, stays_open=stays_open) as url:
        assert attempt(url) is None


@pytest.mark.parametrize(
    ("line", "state", "start"),
    [
        (b"HTTP/1.1 503 Busy", State.DELAYED, "503 Busy: unreadable response"),
        (b"HTTP/1.1 410 Gone", State.DEAD, "410 Gone: unreadable response"),
        (b"220 mail.example.org", State.DELAYED, "unreadable response"),
    ],
)
def test_unreadable_response_is_named_and_keeps_its_status(line, state, start):
    with responding(line + b"\r\n" + INVALID_HEADERS[2]) as url:
        job = attempt(url)
    assert (job.state, job.errors[0]["error"][: len(start)]) == (state, start)
    assert "hunter2" not in str(job.errors)


def test_status_of_an_earlier_response_on_the_connection_is_not_reused():
    app = App("memory:")
    deliver = register(app, private=True, endpoint_limit=1)
    with responding(b"HTTP/1.1 204 No Content\r\n\r\n", b"not HTTP\r\n\r\n") as url, app.testing() as jobs:
        first, second = deliver.enqueue(url, {}), deliver.enqueue(url, {})
        jobs.run_pending()
        assert first.get() is None
        assert second.get().errors[0]["error"].startswith("unreadable response")


def test_unreadable_200_from_a_proxy_does_not_complete_the_job():
    with responding(b"HTTP/1.1 200 Connection established\r\n" + INVALID_HEADERS[2]) as proxy:
        assert attempt("https://127.0.0.1/hook", proxy=proxy).state is State.DELAYED
