"""The webhook handler: its requests, its handling of responses, and the addresses that it refuses."""

import asyncio
import ipaddress
import json
import re
from base64 import b64encode
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from batchq import App, Breaker
from batchq.core.formats.states import State
from batchq.core.util.durations import retry_after_s
from batchq.ingress.signatures import verify_standard
from batchq.webhooks import Blocked, endpoint_of, host_of, register
from batchq.webhooks.guard import Guard, is_public
from batchq.webhooks.urls import check_url
from tests.support.dependencies import require
from tests.support.receiver import Receiver
from tests.support.servers import free_port
from tests.webhooks.deliveries import SECRET, attempt
from tests.webhooks.deliveries import receiver as receiver


def test_delivery_is_signed_and_carries_the_job_id(receiver: Receiver) -> None:
    app = App("memory:")
    deliver = register(app, secrets=[SECRET], private=True, result=True)
    with app.testing() as jobs:
        ref = deliver.enqueue(f"{receiver.url}/hook", {"n": [1, 2]}, headers={"X-Tenant": "7", "Host": "evil"})
        jobs.run_pending()
        [got] = receiver.got
        assert json.loads(got.body) == {"n": [1, 2]}
        assert got.headers["webhook-id"] == got.headers["idempotency-key"] == ref.id
        assert (got.headers["x-tenant"], got.headers["content-type"]) == ("7", "application/json")
        assert got.headers["host"].startswith("127.0.0.1")
        verify_standard(got.headers, got.body, [SECRET], float(got.headers["webhook-timestamp"]))
        assert ref.result(timeout=1) == {"status": 200, "excerpt": '{"said": "/hook"}'}


def test_idempotency_key_of_a_delivery_is_kept_but_not_one_for_all_deliveries(receiver: Receiver) -> None:
    app = App("memory:")
    deliver = register(app, secrets=[SECRET], private=True, headers={"Idempotency-Key": "shared"})
    with app.testing(inline=True):
        own = deliver.enqueue(receiver.url, {}, headers={"Idempotency-Key": "pay-7"})
        plain = deliver.enqueue(receiver.url, {})
    keys = [(got.headers["webhook-id"], got.headers["idempotency-key"]) for got in receiver.got]
    assert keys == [(own.id, "pay-7"), (plain.id, plain.id)]


@pytest.mark.parametrize(
    ("status", "state"),
    [
        *((status, None) for status in (200, 204)),
        *((status, State.DEAD) for status in (400, 410, 422)),
        *((status, State.DELAYED) for status in (301, 404, 408, 425, 429, 500, 503)),
    ],
)
def test_response_status_completes_retries_or_fails_the_job(
    receiver: Receiver, status: int, state: State | None
) -> None:
    app = App("memory:")
    deliver = register(app, private=True)
    with app.testing() as jobs:
        ref = deliver.enqueue(f"{receiver.url}/status/{status}?location=http://127.0.0.1:{free_port()}/", {})
        jobs.run_pending()
        job = app.get(ref.id)
        assert (job.state if job else None) is state
        if job is not None:
            assert str(status) in job.errors[0]["error"]
            assert "said" in job.errors[0]["error"]
        assert len(receiver.got) == 1


def test_retry_after_sets_the_delay(receiver: Receiver) -> None:
    app = App("memory:")
    deliver = register(app, private=True)
    with app.testing() as jobs:
        ref = deliver.enqueue(f"{receiver.url}/status/429?Retry-After=120", {})
        before = app.store.now_ms()
        jobs.run_pending()
        job = app.get(ref.id)
        assert job is not None
        assert job.since_ms - before == 120_000
    now = datetime(2026, 1, 1, tzinfo=UTC)
    assert retry_after_s(format_datetime(now + timedelta(seconds=90)), now) == 90
    assert retry_after_s(format_datetime(now - timedelta(seconds=90)), now) == 0
    assert retry_after_s("soon", now) is None
    assert retry_after_s("0000000000600", now) == 600
    assert retry_after_s("9" * 5000, now) == 999_999_999
    assert retry_after_s(f"Thu, 01 Jan {'9' * 20} 00:00:00 GMT", now) is None
    assert retry_after_s(f"Thu, 01 Jan 2026 00:00:00 +{'9' * 20}", now) is None


def test_connections_are_reused(receiver: Receiver) -> None:
    app = App("memory:")
    deliver = register(app, private=True)
    with app.testing() as jobs:
        for n in range(5):
            deliver.enqueue(f"{receiver.url}/hook", n)
        jobs.run_pending()
    assert len(receiver.got) == 5
    assert len({got.connection for got in receiver.got}) == 1


def test_response_cookies_are_not_sent_with_later_deliveries(receiver: Receiver) -> None:
    """Endpoints on one host may belong to different customers."""
    app = App("memory:")
    deliver = register(app, private=True)
    with app.testing() as jobs:
        deliver.enqueue(f"{receiver.url}/one?set-cookie=session=7;path=/", {})
        deliver.enqueue(f"{receiver.url}/two", {})
        jobs.run_pending()
    assert [got.headers.get("cookie") for got in receiver.got] == [None, None]


def test_compressed_response_is_not_decompressed(receiver: Receiver) -> None:
    """A corrupt or huge response body must not fail a delivery that succeeded."""
    app = App("memory:")
    deliver = register(app, private=True, result=True)
    with app.testing() as jobs:
        ref = deliver.enqueue(f"{receiver.url}/hook?content-encoding=gzip", {})
        jobs.run_pending()
        assert receiver.got[0].headers["accept-encoding"] == "identity"
        assert ref.result(timeout=1)["status"] == 200


def test_timeout_and_refused_connection_are_retried(receiver):
    slow, refused = attempt(f"{receiver.url}/slow/3600", timeout=0.2), attempt(f"http://127.0.0.1:{free_port()}/")
    assert slow.state is refused.state is State.DELAYED
    assert "TimeoutError" in slow.errors[0]["error"]
    assert "Connect" in refused.errors[0]["error"]


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "[::1]", "[::ffff:127.0.0.1]", "0.0.0.0", "2130706433"])
def test_private_address_is_refused_in_any_spelling_unless_allowed(receiver: Receiver, host: str) -> None:
    port = receiver.url.rsplit(":", 1)[1]
    app = App("memory:")
    deliver = register(app)
    deliver_to_loopback = register(app, name="open", allow=["127.0.0.0/8"])
    with app.testing() as jobs:
        ref = deliver.enqueue(f"http://{host}:{port}/hook", {})
        jobs.run_pending()
        job = app.get(ref.id)
        assert job is not None
        assert (job.state, job.reason) == (State.DEAD, "buried")
        assert re.search("not public|not a canonical", job.errors[0]["error"])
        assert receiver.got == []
        deliver_to_loopback.enqueue(f"{receiver.url}/hook", {})
        jobs.run_pending()
        assert len(receiver.got) == 1


def test_host_with_any_private_address_is_refused(monkeypatch):
    addresses = ["93.184.216.34"]
    monkeypatch.setattr("socket.getaddrinfo", lambda *_: [(2, 1, 6, "", (address, 9)) for address in addresses])
    assert [found["host"] for found in asyncio.run(Guard(private=False).resolve("example.org"))] == addresses
    addresses.append("10.0.0.8")
    with pytest.raises(Blocked, match=r"10\.0\.0\.8"):
        asyncio.run(Guard(private=False).resolve("example.org"))


def test_private_addresses_and_their_ipv6_embeddings_are_not_public() -> None:
    private = ["10.0.0.1", "169.254.169.254", "100.64.0.1", "224.0.0.1", "fe80::1", "fc00::1", "64:ff9b::a00:1"]
    # Embedded IPv4 addresses that NAT64 or a tunnel could reach, and the deprecated site-local range.
    private += ["64:ff9b:1::a00:1", "::a00:1", "::ffff:0:a00:1", "fec0::1"]
    private += ["2002:a00:1::1", "::ffff:10.0.0.1", "0.0.0.0", "::", "192.168.1.1", "172.16.0.1"]
    # Azure's host service has an address outside the reserved ranges.
    private += ["168.63.129.16", "::ffff:168.63.129.16", "64:ff9b::a83f:8110", "2002:a83f:8110::1"]
    assert [text for text in private if is_public(ipaddress.ip_address(text))] == []
    assert all(
        is_public(ipaddress.ip_address(text)) for text in ("93.184.216.34", "2606:2800:220:1::", "::ffff:8.8.8.8")
    )


@pytest.mark.parametrize(
    "url", ["ftp://example.org/", "https:///x", "https://user:pw@example.org/", "file:///etc/passwd"]
)
def test_url_needs_an_http_scheme_a_host_and_no_password(url: str) -> None:
    with pytest.raises(Blocked, match="url"):
        check_url(url)


def test_user_and_password_of_a_url_become_basic_authentication(receiver: Receiver) -> None:
    app = App("memory:")
    deliver = register(app, secrets=[SECRET], private=True)
    url = f"{receiver.url}/hook".replace("//", "//ann:p%40ssword@")
    with app.testing(inline=True):
        deliver.enqueue(url, {})
    assert [got.headers["authorization"] for got in receiver.got] == [f"Basic {b64encode(b'ann:p@ssword').decode()}"]
    assert endpoint_of(url) == endpoint_of(f"{receiver.url}/hook")


def test_unparsable_url_fails_without_a_retry() -> None:
    app = App("memory:")
    deliver = register(app)
    with app.testing() as jobs:
        refs = [deliver.enqueue(url, {}) for url in ("http://example.org:99999/", "http://[::1", "no url")]
        jobs.run_pending()
        found = [app.get(ref.id) for ref in refs]
        assert [(job.state, job.reason) for job in found if job is not None] == [(State.DEAD, "buried")] * 3


def test_host_key_is_the_normalized_host_and_port() -> None:
    assert host_of("https://Example.org/a?b") == host_of("https://example.org:443/", {"body": 1}) == "example.org:443"


@pytest.mark.parametrize("after", [0, 1])
def test_short_retry_after_does_not_shorten_the_backoff(receiver, after):
    job = attempt(f"{receiver.url}/status/503?Retry-After={after}", backoff=[60])
    assert job.since_ms - job.enqueued_ms == 60_000


def test_default_retries_last_more_than_a_day():
    app = App("memory:")
    register(app)
    spec = app.registry.get("deliver")
    assert sum(spec.backoff.range_ms(number)[0] for number in range(1, spec.max_attempts)) > 28 * 3_600_000


def test_dead_statuses_can_be_chosen(receiver):
    states = [attempt(f"{receiver.url}/status/{status}", dead_statuses=[410]).state for status in (404, 410)]
    assert states == [State.DELAYED, State.DEAD]


def test_reference_library_verifies_a_delivery(receiver):
    require("standardwebhooks")
    from standardwebhooks import Webhook

    assert attempt(receiver.url, {"User-Agent": "shop/1"}, secrets=[SECRET]) is None
    [got] = receiver.got
    assert Webhook(SECRET).verify(got.body, got.headers) == {}
    assert (got.headers["webhook-id"], got.headers["user-agent"]) == ("a%2Eok", "shop/1")


def test_percent_escapes_are_sent_unchanged():
    assert (
        str(check_url("https://example.org/a%7e/é b?sp=%2Frun%3a#x"))
        == "https://example.org/a%7e/%C3%A9%20b?sp=%2Frun%3a"
    )


def test_unsendable_deliveries_are_dead_and_leave_the_breaker_closed(receiver):
    app = App("memory:")
    deliver = register(app, private=True, breaker=Breaker(failures=1))
    with app.testing() as jobs:
        bad = [{"x": "a\r\nb: c"}, {"a b": "c"}, {"x": 1}, {"": "a"}, {"x": None}, ["x"]]
        refs = [deliver.enqueue(receiver.url, {}, headers=headers) for headers in bad]
        refs += [deliver.enqueue(url, {}) for url in (f"{receiver.url}/a\nb", "http://a..b/", "http://a b/", 5)]
        deliver.enqueue(f"{receiver.url}/good", {})
        jobs.run_pending()
        assert {(ref.get().state, ref.get().attempt) for ref in refs} == {(State.DEAD, 1)}
    assert [got.path for got in receiver.got] == ["/good"]


def test_proxy_is_used_and_the_target_is_still_checked(receiver):
    options = {"private": False, "proxy": receiver.url.replace("//", "//user:secret@")}
    assert attempt("http://127.0.0.2/hook", **options).state is State.DEAD
    assert attempt("http://127.0.0.2/hook", allow=["127.0.0.2/32"], **options) is None
    [got] = receiver.got
    assert (got.path, got.headers["proxy-authorization"]) == ("http://127.0.0.2/hook", "Basic dXNlcjpzZWNyZXQ=")
    # The receiver does not implement CONNECT.
    [error] = attempt("https://127.0.0.2/hook", allow=["127.0.0.2/32"], **options).errors
    assert "501" in error["error"]
    assert "secret" not in error["error"]


def test_traceback_names_the_host_and_the_job_with_the_endpoint(receiver, caplog):
    app, url = App("memory:"), f"{receiver.url}/status/410"
    deliver = register(app, private=True)
    with app.testing() as jobs:
        deliver.enqueue(url, {})
        jobs.run_pending()
        text, _, job_id = caplog.text.rpartition("batchq show ")
        assert "from 127.0.0.1" in text
        assert app.get(job_id.split()[0]).args[0] == url
