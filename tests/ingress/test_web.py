"""The ingress web application: accepted and refused requests, and source settings."""

import base64
import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq import App
from batchq.core.util.signatures import sign_standard
from batchq.errors import ConfigError, StoreUnavailable
from batchq.ingress.sources import Bucket, parse_rate, read_sources
from tests.support.ingress import web

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


@pytest.fixture
def app() -> Iterator[App]:
    with App("memory:") as app:
        yield app


def test_event_becomes_a_job_with_its_raw_body(app: App) -> None:
    client = web(app, headers=["x-kind", "x-git-*"])
    response = client.post(
        "/q/mail/send", content=b'{"a":  1}', headers={"X-Kind": "k", "X-Git-A": "b", "X-Other": "c"}
    )
    assert response.status_code == 202
    job = app.get(response.json()["id"])
    assert job is not None
    assert (job.queue, job.job) == ("mail", "send")
    assert job.kwargs == {"body": '{"a":  1}', "headers": {"x-kind": "k", "x-git-a": "b"}}
    raw = bytes(range(256))
    job = app.get(client.post("/q/mail/send", content=raw).json()["id"])
    assert job is not None
    assert (base64.b64decode(job.kwargs["body"]), job.kwargs["base64"]) == (raw, True)


@pytest.mark.parametrize("path", ["mail/*", "mail/send"])
def test_final_slash_is_not_part_of_the_handlers_name(app: App, path: str) -> None:
    response = web(app, path=path).post("/q/mail/send/", content=b"x", follow_redirects=False)
    assert app.get(response.json()["id"]).job == "send"


def test_event_gets_the_priority_of_its_handler(app: App) -> None:
    app.job(name="urgent", priority=5)(lambda body, headers: None)
    assert app.get(web(app).post("/q/mail/urgent", content=b"x").json()["id"]).priority == 5


def test_repeated_idempotency_key_returns_the_same_job(app: App) -> None:
    client = web(app)
    for key in ("k-1", "sp ace / \x7f" + "x" * 300):
        first, again = (client.post("/q/mail/send", content=b"x", headers={"Idempotency-Key": key}) for _ in range(2))
        other = client.post("/q/mail/other", content=b"x", headers={"Idempotency-Key": key})
        assert (first.status_code, again.status_code) == (202, 202)
        assert first.json()["id"] == again.json()["id"] != other.json()["id"]
        assert (first.json()["created"], again.json()["created"]) == (True, False)
    assert app.stats()["queues"]["mail"]["counts"]["pending"] == 4


def test_wrong_path_token_method_size_or_rate_is_refused_with_its_status(app: App) -> None:
    client = web(app, path="mail/*", tokens=["env:TOKEN"], max_body=10, rate="1/m")
    authorized = {"Authorization": "Bearer t0ken"}
    assert client.post("/q/other/send", content=b"x", headers=authorized).status_code == 404
    assert client.post("/q/mail/send", content=b"x").status_code == 401
    assert client.post("/q/mail/send", content=b"x", headers={"Authorization": "Bearer no"}).status_code == 401
    assert client.get("/q/mail/send").status_code == 405
    assert client.post("/q/mail/send", content=b"x" * 11, headers=authorized).status_code == 413
    assert client.post("/q/mail/send", content=iter([b"x" * 6] * 2), headers=authorized).status_code == 413
    assert client.post("/q/mail/send", content=b"x" * 10, headers=authorized).status_code == 202
    throttled = client.post("/q/mail/send", content=b"x", headers=authorized)
    assert (throttled.status_code, int(throttled.headers["Retry-After"]) >= 1) == (429, True)
    assert client.get("/health").text == "ok\n"
    assert app.stats()["queues"]["mail"]["counts"]["pending"] == 1


def test_unavailable_store_gives_503_with_retry_after(app: App, monkeypatch: pytest.MonkeyPatch) -> None:

    async def unavailable(*args: object, **kwargs: object) -> None:
        raise StoreUnavailable("redis at secret-host: gone")

    monkeypatch.setattr(app.producer, "asend", unavailable)
    response = web(app).post("/q/mail/send", content=b"x")
    assert (response.status_code, response.headers["Retry-After"]) == (503, "5")
    assert "secret-host" not in response.text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[[source]]\nsignatur = 'x'\n", "signatur"),
        ("[[source]]\nsignature = 'md5'\nsecrets = ['x']\n", "md5"),
        ("[[source]]\nsignature = 'github'\n", "secrets"),
        ("[[source]]\nsignature = 'github'\nsecrets = ['env:NO_SUCH']\n", "NO_SUCH"),
        ("[[source]]\nrate = 'often'\n", "rate"),
        ("[[source]]\ntokens = ['x']\n[[source]]\nhandshake = true\n", "source 2: Anybody .* public = true"),
        ("[other]\n", "source"),
        ("[[source", "TOML"),
    ],
)
def test_invalid_sources_file_is_refused_with_its_name_and_the_cause(tmp_path: Path, text: str, message: str) -> None:
    file = tmp_path / "sources.toml"
    file.write_text(text)
    with pytest.raises(ConfigError, match=message) as caught:
        read_sources(str(file), {})
    assert "sources.toml" in str(caught.value)


def test_rates_are_parsed_and_the_token_bucket_enforces_them() -> None:
    assert [parse_rate(text) for text in ("100/s", "5/10s", "1/500ms")] == [(100, 1000), (5, 10_000), (1, 500)]
    bucket = Bucket(2, 60_000)
    assert [bucket.take() == 0 for _ in range(3)] == [True, True, False]


def test_standard_webhooks_message_id_becomes_part_of_the_job_id(app: App) -> None:
    client = web(app, signature="standard", secrets=[SECRET])
    body = json.dumps({"a": 1}).encode()
    headers = sign_standard("msg_1", int(time.time()), body, [SECRET])
    response = client.post("/q/mail/send", content=body, headers=headers)
    assert response.json()["id"] == "send:default:msg_1"


def test_source_sets_the_group_and_the_sequence(app: App) -> None:
    client = web(app, group="header:X-Tenant", weight=2, sequence="json:order.id", halt_on_dead=True)

    def stored(body: bytes, **headers: str) -> tuple[object, ...]:
        job = app.get(client.post("/q/mail/send", content=body, headers=headers).json()["id"])
        return job.group, job.weight, job.sequence, job.halt_on_dead

    assert stored(b'{"order": {"id": 7}}', **{"x-tenant": "acme"}) == ("acme", 2, "7", True)
    assert stored(b'{"order": []}') == stored(b"not JSON") == ("", 1, "", False)
    assert client.post("/q/mail/send", content=b'{"order": {"id": [7]}}').status_code == 422
    with pytest.raises(ConfigError, match="weight: expected a whole number"):
        web(app, weight=0)


def test_handler_gets_the_query_string_if_the_source_asks(app):
    def kwargs(url, **source):
        return app.get(web(app, **source).post(url, content=b"x").json()["id"]).kwargs

    assert kwargs("/q/mail/send?shop=7&a=%23b+c&a=2", query=True)["query"] == "shop=7&a=%23b+c&a=2"
    assert kwargs("/q/mail/send", query=True)["query"] == ""
    assert "query" not in kwargs("/q/mail/send?shop=7")


def test_handshakes_are_answered_without_a_job(app):
    async def answer(query, headers, secrets):
        return {"crc": query["crc"]} if query["token"] == "right" else None

    for method in ("GET", "HEAD"):
        assert web(app, handshake=True).request(method, "/q/mail/send").status_code == 200
        assert web(app).request(method, "/q/mail/send").status_code == 405
        assert web(app, handshake=True, tokens=["t"]).request(method, "/q/mail/send").status_code == 401
    echo = web(app, handshake="query:hub.challenge").get("/q/mail/send?hub.challenge=<script>")
    assert (echo.text, echo.headers["content-type"]) == ("<script>", "text/plain; charset=utf-8")
    assert echo.headers["x-content-type-options"] == "nosniff"
    client = web(app, handshake=answer)
    assert client.get("/q/mail/send?token=right&crc=7").json() == {"crc": "7"}
    assert client.get("/q/mail/send?token=wrong").status_code == 403
    assert client.get("/q/mail/send").status_code == 503
    assert list(app.jobs()) == []


@pytest.mark.parametrize(("answer", "text"), [("challenge", "challenge"), (True, "")])
def test_handshake_function_can_answer_with_text_or_true(app, answer, text):
    response = web(app, handshake=lambda *args: answer).get("/q/mail/send")
    assert (response.status_code, response.text) == (200, text)


@pytest.mark.parametrize("fault", [ConfigError, ValueError, TypeError, OSError])
def test_internal_error_gives_503_without_details(app, monkeypatch, caplog, fault):
    async def fail(*args, **kwargs):
        raise fault("redis at secret-host")

    monkeypatch.setattr(app.producer, "asend", fail)
    response = web(app).post("/q/mail/send", content=b"x")
    assert (response.status_code, response.json()) == (
        503,
        {"error": "The event could not be stored. Try again later."},
    )
    assert "secret-host" in caplog.text


def test_job_that_cannot_be_built_is_refused(app):
    app.job(name="send", queue="mail")(lambda number: None)
    assert web(app).post("/q/mail/send", content=b"x").status_code == 422
    assert web(app, max_body="4MiB").post("/q/other/any", content=b"x" * (2 << 20)).status_code == 413


def test_received_event_is_found_in_the_history(app):
    app.job(name="send", queue="mail")(lambda body, headers: None)
    with app.testing() as jobs:
        web(app, name="shop").post("/q/mail/send?shop=7&token=abc", content=b"x", headers={"Idempotency-Key": "evt #3"})
        jobs.run_pending()
        [run] = app.runs("evt #3")
    assert run.details == {"event_id": "evt #3", "url": "/q/mail/send?shop=7&token=***", "source": "shop"}


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Upgrade": "h2c", "Content-Length": "12"}, 400),
        ({"Upgrade": "h2c", "Transfer-Encoding": "chunked"}, 400),
        ({"Content-Length": "12"}, 400),
        ({"Upgrade": "h2c"}, 202),
        ({"Transfer-Encoding": "chunked"}, 202),
    ],
)
def test_event_is_refused_if_the_server_has_dropped_its_body(app, headers, status):
    assert web(app).post("/q/mail/send", headers=headers).status_code == status
    assert len(list(app.jobs())) == (status == 202)
    assert web(app).post("/q/mail/send", content=b'{"order": 7}', headers=headers).status_code == 202
