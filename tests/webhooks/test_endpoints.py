"""Endpoints are isolated from each other, and have their own secrets and order. All receivers are on loopback."""

import asyncio
import socket
import threading
from contextlib import suppress
from datetime import UTC, datetime

import pytest

from batchq import App, Breaker, Limit, current_job
from batchq.core.formats.states import State
from batchq.core.reporting.masked_jobs import mask_job
from batchq.errors import ConfigError
from batchq.ingress.signatures import verify_standard
from batchq.webhooks import endpoint_of, host_of, register, resend_failed
from batchq.webhooks.guard import Guard
from tests.support.servers import free_port
from tests.webhooks.deliveries import SECRET, attempt, open_circuits
from tests.webhooks.deliveries import receiver as receiver

OTHER_SECRET = "whsec_b3RoZXItc2VjcmV0"


@pytest.fixture
def app():
    return App("memory:")


@pytest.fixture
def jobs(app):
    with app.testing() as harness:
        yield harness


def run_hours(jobs, hours):
    jobs.run_pending()
    for _ in range(hours):
        jobs.advance(3600)
        jobs.run_pending()


@pytest.mark.parametrize("path", ["/status/503", "/status/429?Retry-After=9"])
def test_broken_endpoint_does_not_delay_another_on_its_host(app, jobs, receiver, path):
    deliver = register(app, private=True)
    deliver.enqueue_many((receiver.url + path, n) for n in range(20))
    jobs.run_pending()
    healthy = deliver.enqueue(f"{receiver.url}/healthy", {})
    jobs.run_pending()
    assert healthy.get() is None
    assert open_circuits(app) == [f"deliver/endpoint:{host_of(receiver.url)}{path}"]


def test_connection_failures_open_the_circuit_of_the_host(app, jobs):
    deliver = register(app, private=True)
    url = f"http://127.0.0.1:{free_port()}"
    deliver.enqueue_many((f"{url}/{n % 2}", n) for n in range(22))
    jobs.run_pending()
    assert open_circuits(app) == [f"deliver:{host_of(url)}"]


@pytest.mark.parametrize("limits", [None, [Limit(limit=50, name="all")]])
def test_host_circuit_keeps_its_name_with_and_without_limits(app, jobs, receiver, limits):
    deliver = register(app, private=True, limits=limits)
    app.open_circuit(f"deliver:{host_of(receiver.url)}", "webhooks", 7200)
    deliver.options(max_attempts=2).enqueue(receiver.url, {})
    jobs.run_for(3600)
    assert receiver.got == []
    app.close_circuit(f"deliver:{host_of(receiver.url)}", "webhooks")
    jobs.run_pending()
    assert len(receiver.got) == 1


def test_endpoint_key_can_be_customized(app, jobs, receiver):
    deliver = register(app, private=True, key=lambda url, body, **_: body["tenant"], breaker=Breaker(failures=1))
    deliver.enqueue(f"{receiver.url}/status/500", {"tenant": "acme"})
    jobs.run_pending()
    assert open_circuits(app) == ["deliver/endpoint:acme"]


def test_name_of_an_endpoint_has_no_credentials():
    assert endpoint_of("https://Example.org/a?shop=7") == "example.org:443/a?shop=7"
    one, other = (endpoint_of(f"https://example.org/a?token={token}") for token in ("one", "other"))
    assert one != other
    assert one.startswith("example.org:443/a?token=***~")
    assert len(endpoint_of("https://example.org/" + "a/" * 500)) == 200


@pytest.mark.gate
@pytest.mark.parametrize("is_listening", [True, False])
def test_deliveries_to_an_endpoint_that_is_gone_die_after_the_retry_period(app, jobs, receiver, is_listening):
    deliver = register(app, private=True)
    dead = []
    app.on_dead(dead.append)
    url = f"{receiver.url}/status/503" if is_listening else f"http://127.0.0.1:{free_port()}/"
    deliver.enqueue_many((url, n) for n in range(30))
    run_hours(jobs, 35)
    late = deliver.enqueue(url, "late")
    assert dead == []
    # Time must pass continuously here. After each jump, one delivery would be the probe when it is due to give up.
    jobs.run_for(3 * 3600)
    assert sorted(job.args[1] for job in dead) == list(range(30))
    assert {job.reason for job in dead} == {"circuit_open"}
    assert late.get().state is State.DELAYED


def test_run_for_ends_a_delivery_when_its_retry_period_is_over(app, jobs, receiver):
    deliver = register(app, private=True, ordered=True, backoff=[60], max_attempts=4, breaker=Breaker(1, reset=50))
    dead = []
    app.on_dead(lambda job: dead.append((job.args[1], job.reason, (job.since_ms - job.enqueued_ms) // 1000)))
    deliver.enqueue_many((f"{receiver.url}/status/503", n) for n in range(2))
    jobs.run_for(3600)
    assert [one[:2] for one in dead] == [(0, "circuit_open"), (1, "circuit_open")]
    assert 180 <= dead[0][2] <= 240


@pytest.mark.parametrize("is_async", [False, True])
def test_secrets_are_looked_up_for_each_attempt_and_not_stored(app, jobs, receiver, is_async):
    url, threads = f"{receiver.url}/status/503", {}
    known = {("acme", url): [SECRET]}

    def secrets(url):
        with suppress(RuntimeError):
            threads["loop"] = asyncio.get_running_loop()
        return known[current_job().group, url]

    async def asecrets(url):
        return secrets(url)

    deliver = register(app, private=True, secrets=asecrets if is_async else secrets, backoff=[60])
    ref = deliver.options(group="acme").enqueue(url, {})
    jobs.run_pending()
    known["acme", url] = [OTHER_SECRET]
    jobs.run_for(60)
    for got, secret in zip(receiver.got, (SECRET, OTHER_SECRET), strict=True):
        verify_standard(got.headers, got.body, [secret], float(got.headers["webhook-timestamp"]))
    assert "whsec" not in repr(ref.get())
    assert bool(threads) == is_async


def test_ordered_deliveries_wait_only_for_their_own_endpoint(app, jobs, receiver):
    deliver = register(app, private=True, ordered=True, backoff=[60], max_attempts=2)
    for n in range(2):
        deliver.enqueue(f"{receiver.url}/status/503", f"bad {n}")
        deliver.enqueue(f"{receiver.url}/hook", f"good {n}")
    jobs.run_for(120)
    assert [got.body for got in receiver.got] == [b"bad 0", b"good 0", b"good 1", b"bad 0", b"bad 1", b"bad 1"]
    with pytest.raises(ConfigError, match="sequence"):
        register(app, name="other", ordered=True, sequence="all")


def test_bytes_are_sent_and_signed_unchanged(app, jobs, receiver):
    deliver = register(app, private=True, secrets=[SECRET], validate=True)
    content = bytes(range(256))
    deliver.enqueue(receiver.url, content)
    deliver.enqueue(url=receiver.url, body=b'{"a":  1}', headers={"Content-Type": "application/json"})
    invalid = deliver.enqueue(receiver.url, "not base64!", base64=True)
    jobs.run_pending()
    sent = [(got.body, got.headers["content-type"]) for got in receiver.got]
    assert sent == [(content, "application/octet-stream"), (b'{"a":  1}', "application/json")]
    for got in receiver.got:
        verify_standard(got.headers, got.body, [SECRET], float(got.headers["webhook-timestamp"]))
    assert invalid.get().state is State.DEAD


@pytest.fixture
def fake_dns(monkeypatch):
    """Names that end in `.dead.test` never resolve. All others are 127.0.0.1."""
    released = threading.Event()

    def getaddrinfo(host, *args, **kwargs):
        if host.endswith(".dead.test"):
            released.wait()
            raise socket.gaierror("no such name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield
    released.set()


def test_slow_dns_lookups_do_not_delay_another_host(fake_dns):
    async def main():
        guard = Guard(private=True)
        slow = [asyncio.create_task(guard.resolve(f"{n}.dead.test")) for n in range(40)]
        await asyncio.sleep(0)
        [found] = await guard.resolve("healthy.test")
        assert found["host"] == "127.0.0.1"
        assert not any(task.done() for task in slow)

    asyncio.run(main())


def test_dns_timeout_opens_the_host_circuit_and_its_error_is_masked(app, jobs, fake_dns):
    deliver = register(app, private=True, timeout=0.5, breaker=Breaker(failures=1))
    ref = deliver.enqueue("http://one.dead.test/hook?token=abc", {})
    jobs.run_pending()
    assert open_circuits(app) == ["deliver:one.dead.test:80"]
    assert "abc" not in str(ref.get().errors)


def test_request_goes_to_the_resolved_address_with_the_original_host_header(receiver, fake_dns):
    assert attempt(receiver.url.replace("127.0.0.1", "healthy.test"), private=False, allow=["127.0.0.1/32"]) is None
    assert receiver.got[0].headers["host"].startswith("healthy.test:")


@pytest.mark.gate
def test_attempts_are_found_by_event_id_and_url_without_credentials(app, jobs, receiver, caplog):
    deliver = register(app, private=True, backoff=[60], max_attempts=2)
    url = f"{receiver.url}/status/503?token=hunter2"
    ref = deliver.enqueue(url, {}, headers={"Authorization": "Bearer hunter2"}, event_id="evt-3")
    deliver.enqueue(f"{receiver.url}/hook", {})
    jobs.run_for(60)
    runs = app.runs("evt-3")
    assert [(run.job_id, run.outcome) for run in runs] == [(ref.id, "dead"), (ref.id, "retried")]
    assert app.runs(url) == runs
    shown = url.replace("hunter2", "***")
    expected = {"event_id": "evt-3", "url": shown, "status": 503, "response": '{"said": "/status/503"}'}
    assert runs[0].details.items() >= expected.items()
    assert "hunter2" not in repr(app.runs()) + caplog.text + repr(app.store.gates("webhooks"))
    assert receiver.got[0].headers["authorization"] == "Bearer hunter2"


@pytest.mark.parametrize("padding", [0, 480])
@pytest.mark.parametrize("path", ["/status/404", "/status/503", "/hook/hunter2abcdefghijklmnop"])
def test_credentials_that_a_response_repeats_are_masked(app, jobs, receiver, caplog, path, padding):
    deliver = register(app, private=True, max_attempts=1, result=True)
    headers = {"Authorization": "Bearer hunter2-header", "x-echo": str(padding)}
    ref = deliver.enqueue(f"{receiver.url}{path}?key=hunt%65r2-query&shop=7", {}, headers=headers)
    jobs.run_pending()
    [run], job = app.runs(), ref.get()
    assert "hunt" not in repr((run, mask_job(job), job.errors)) + caplog.text
    assert padding or "?key=***&shop=7" in run.details["response"]
    if job.state is State.COMPLETED:
        assert "/hook/hunter2" in job.result["excerpt"]


@pytest.mark.parametrize("path", ["/hook?token=", "/hook/abcdefghijklmnopqrstuvwxyz"])
def test_search_tells_urls_apart_that_differ_only_in_a_credential(app, jobs, receiver, path):
    deliver = register(app, private=True)
    urls = [f"{receiver.url}{path}{n}" for n in range(2)]
    refs = [deliver.enqueue(url, {}) for url in urls]
    jobs.run_pending()
    assert [[run.job_id for run in app.runs(url)] for url in urls] == [[ref.id] for ref in refs]
    assert len(app.runs(app.runs()[0].details["url"])) == 2


def test_masked_url_is_refused_as_an_endpoint(app, jobs):
    with pytest.raises(ConfigError, match="masked"):
        resend_failed(app, "https://example.org/hook?token=***")


@pytest.mark.parametrize("is_absolute", [False, True])
def test_failed_and_completed_deliveries_can_be_resent(app, jobs, receiver, is_absolute):
    deliver = register(app, private=True, result=86_400, ordered=True)
    url = f"{receiver.url}/status/410"
    deliver.enqueue(url, "too old")
    jobs.run_for(3600)
    failed = [deliver.enqueue(url, n) for n in range(3)]
    delivered = deliver.enqueue(f"{receiver.url}/hook", "delivered")
    deliver.enqueue(f"{url}?other", "another endpoint")
    jobs.run_pending()
    receiver.got.clear()
    since = datetime.fromtimestamp(app.store.now_ms() / 1000 - 60, UTC) if is_absolute else 60
    assert resend_failed(app, url, since=since) == 3
    jobs.run_pending()
    app.requeue(delivered.id)
    jobs.run_pending()
    assert [got.headers["webhook-id"] for got in receiver.got] == [ref.id for ref in (*failed, delivered)]


def test_iterator_of_secrets_signs_every_delivery(app, jobs, receiver):
    deliver = register(app, private=True, secrets=filter(None, [SECRET, None, OTHER_SECRET]))
    deliver.enqueue_many((receiver.url, n) for n in range(2))
    jobs.run_pending()
    assert len(receiver.got) == 2
    for got in receiver.got:
        for secret in (SECRET, OTHER_SECRET):
            assert verify_standard(got.headers, got.body, [secret], int(got.headers["webhook-timestamp"]))


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("path", ["/quiet", "/quiet" * 100], ids=["short URL", "long URL"])
def test_grouped_endpoints_take_turns_at_the_rate_of_their_host(app, jobs, receiver, path, ordered):
    deliver = register(app, private=True, rate="1/s", group=endpoint_of, ordered=ordered)
    deliver.enqueue_many((f"{receiver.url}/busy", n) for n in range(10))
    jobs.run_pending()
    deliver.enqueue(receiver.url + path, {})
    jobs.run_for(3)
    assert path in [got.path for got in receiver.got]
