"""Only a receiver's own failures open its circuits. All receivers and proxies are on loopback."""

import errno

import pytest

from batchq import App, Breaker, Middleware, State
from batchq.webhooks import DeliveryFailed, register
from batchq.webhooks.guard import Guard
from tests.support.servers import free_port
from tests.webhooks.deliveries import SECRET, attempt, open_circuits, responding
from tests.webhooks.deliveries import receiver as receiver

HOUR = 3600


@pytest.fixture
def app():
    return App("memory:")


@pytest.fixture
def jobs(app):
    with app.testing() as harness:
        yield harness


def database_is_down(url):
    raise ConnectionError("the database is down")


def test_error_in_secrets_opens_no_circuit(app, jobs, receiver):
    deliver = register(app, private=True, secrets=database_is_down, breaker=Breaker(failures=1))
    ref = deliver.enqueue(receiver.url, {})
    jobs.run_pending()
    assert (ref.get().state, open_circuits(app)) == (State.DELAYED, [])


def test_error_in_secrets_closes_no_circuit(app, jobs, receiver):
    secrets = [lambda url: [SECRET]]
    deliver = register(app, private=True, secrets=lambda url: secrets[-1](url), breaker=Breaker(1), backoff=[60, HOUR])
    ref = deliver.enqueue(f"{receiver.url}/status/503", {})
    jobs.run_pending()
    secrets.append(database_is_down)
    jobs.run_for(60)
    assert (len(ref.get().errors), len(open_circuits(app))) == (2, 1)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_407_from_the_proxy_is_retried_and_opens_no_circuit(app, jobs, scheme):
    with responding(b"HTTP/1.1 407 Proxy Authentication Required\r\ncontent-length: 0\r\n\r\n") as proxy:
        deliver = register(app, private=True, proxy=proxy, breaker=Breaker(failures=1))
        ref = deliver.enqueue(f"{scheme}://127.0.0.1/hook", {})
        jobs.run_pending()
    assert (ref.get().state, ref.get().errors[0]["kind"], open_circuits(app)) == (State.DELAYED, "SenderFailed", [])


def test_407_without_a_proxy_is_the_receivers_failure(receiver):
    url = f"{receiver.url}/status/407"
    job = attempt(url)
    assert (job.state, job.errors[0]["kind"]) == (State.DELAYED, "DeliveryFailed")
    assert attempt(url, dead_statuses=[407]).state is State.DEAD


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_proxy_that_is_down_opens_no_circuit(app, jobs, scheme):
    deliver = register(app, private=True, proxy=f"http://127.0.0.1:{free_port()}", breaker=Breaker(failures=1))
    ref = deliver.enqueue(f"{scheme}://127.0.0.1/hook", {})
    jobs.run_pending()
    assert (ref.get().errors[0]["kind"], open_circuits(app)) == ("SenderFailed", [])


def test_receiver_that_the_proxy_cannot_reach_opens_the_circuit_of_its_host(app, jobs):
    with responding(b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\n\r\n") as proxy:
        register(app, private=True, proxy=proxy, breaker=Breaker(failures=1)).enqueue("https://127.0.0.1/hook", {})
        jobs.run_pending()
    assert open_circuits(app) == ["deliver:127.0.0.1:443"]


def test_running_out_of_sockets_opens_no_circuit(app, jobs, receiver, monkeypatch):
    def open_socket(self, info):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(Guard, "open_socket", open_socket)
    ref = register(app, private=True, breaker=Breaker(failures=1)).enqueue(receiver.url, {})
    jobs.run_pending()
    assert (ref.get().errors[0]["kind"], open_circuits(app)) == ("SenderFailed", [])


def test_failure_that_a_middleware_replaces_still_counts(app, jobs, receiver):
    class Translate(Middleware):
        async def acall(self, call_next, invocation):
            try:
                return await call_next(invocation)
            except DeliveryFailed as error:
                raise RuntimeError("not delivered") from error

    app.add_middleware(Translate())
    register(app, private=True, breaker=Breaker(failures=1)).enqueue(f"{receiver.url}/status/503", {})
    jobs.run_pending()
    assert len(open_circuits(app)) == 1


@pytest.mark.parametrize(("asked", "pause"), [(600, 600), (2, 2), (999_999_999, 6 * HOUR)])
def test_retry_after_pauses_the_endpoint_and_no_other(app, jobs, receiver, asked, pause):
    deliver, url = register(app, private=True), f"{receiver.url}/status/429?Retry-After={asked}"
    deliver.enqueue(url, "first")
    jobs.run_pending()
    deliver.enqueue(url, "second")
    deliver.enqueue(receiver.url, "other")
    jobs.run_for(pause - 1)
    assert [got.body for got in receiver.got] == [b"first", b"other"]
    jobs.run_for(2)
    assert len(receiver.got) == 3


def test_each_probe_is_a_new_attempt_with_its_own_error(app, jobs, receiver):
    deliver = register(app, private=True, breaker=Breaker(failures=1))
    ref = deliver.enqueue(f"{receiver.url}/status/500", {})
    jobs.run_for(240)
    assert [run.attempt for run in app.runs(job_id=ref.id)] == [4, 3, 2, 1]
    assert ref.get().errors[0]["attempt"] == 4
