"""Pipelining in enqueue_many, which builds the next chunk while Redis stores the previous one."""

from collections.abc import Iterator

import pytest
import redis

from batchq import App, StoreUnavailable
from batchq.stores.redis.scripts import shipped
from batchq.stores.redis.transport import ahead
from tests.support.proxy import Proxy
from tests.support.servers import Server
from tests.support.timeouts import retry_once

Q = "default"
ENQUEUE = shipped("enqueue").sha.encode()
CHUNK = 480


def app_on(url: str, prefix: str, **settings: object) -> App:
    app = App(url, prefix=prefix, fallback=None, **settings)  # type: ignore[arg-type]

    @app.job
    def work(n: int) -> None:
        """Never called."""

    # A lone job has its own script, so this loads the one for chunks.
    app.call("work").options(queue="other").enqueue_many([(0,), (0,)])
    app.enqueue("work", [0])
    return app


def stored_numbers(app: App) -> list[int]:
    """Return the arguments of the stored jobs, except for the job that opened the connection."""
    return sorted(job.args[0] for job in app.jobs(queue=Q))[1:]


def send(app: App, items: Iterator[tuple[int]]) -> int:
    return app.call("work").enqueue_many(items).created


def test_chunk_is_sent_before_the_next_is_built(redis_server: Server, prefix: str) -> None:
    app = app_on(redis_server.url, prefix)
    client = redis.Redis(port=redis_server.port)
    seen: list[int] = []

    def items() -> Iterator[tuple[int]]:
        for n in range(1, 2 * CHUNK + 1):
            if n == 2 * CHUNK:
                # Redis has stored the first chunk, although its reply has not been read yet.
                while (pending := client.llen(f"{prefix}:{{{Q}}}:pending")) < 1 + CHUNK:
                    pass
                seen.append(pending)
            yield (n,)

    assert send(app, items()) == 2 * CHUNK
    assert seen == [1 + CHUNK]
    assert stored_numbers(app) == list(range(1, 2 * CHUNK + 1))
    app.close()


@pytest.mark.gate
def test_lost_reply_to_a_chunk_loses_and_duplicates_no_job(redis_server: Server, prefix: str) -> None:
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url, prefix)
        cut: list[int] = []

        def items() -> Iterator[tuple[int]]:
            for n in range(1, 3 * CHUNK + 1):
                if n in (CHUNK + 100, 2 * CHUNK + 100):
                    cut.append(n)
                    proxy.cut_all()
                yield (n,)

        assert send(app, items()) == 3 * CHUNK
        assert len(cut) == 2
        assert stored_numbers(app) == list(range(1, 3 * CHUNK + 1))
        app.close()


def test_outage_reports_the_idempotency_key_and_the_number_of_stored_jobs(
    redis_server: Server, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url, prefix)

        def items() -> Iterator[tuple[int]]:
            for n in range(1, 3 * CHUNK + 1):
                if n == CHUNK + 100:
                    retry_once(monkeypatch)
                    proxy.refusing = True
                    proxy.cut_all()
                yield (n,)

        with pytest.raises(StoreUnavailable) as caught:
            send(app, items())
        assert caught.value.maybe
        assert caught.value.mark is not None
        # The reply to the first chunk may have arrived before the connection was cut.
        notes = [f"enqueue_many: at least the first {jobs} jobs were enqueued" for jobs in (0, CHUNK)]
        assert caught.value.__notes__ in ([notes[0]], [notes[1]])
        proxy.refusing = False
        app.close()


def test_jobs_before_an_error_in_the_iterable_are_enqueued(redis_server: Server, prefix: str) -> None:
    app = app_on(redis_server.url, prefix)

    def items() -> Iterator[tuple[int]]:
        for n in range(1, CHUNK + 101):
            yield (n,)
        raise LookupError("no more")

    with pytest.raises(LookupError) as raised:
        send(app, items())
    assert raised.value.__notes__ == [f"enqueue_many: at least the first {CHUNK + 100} jobs were enqueued"]
    assert stored_numbers(app) == list(range(1, CHUNK + 101))
    app.close()


def test_keyboard_interrupt_leaves_no_unread_reply(redis_server: Server, prefix: str) -> None:
    """The next call would mistake an unread reply for its own."""
    app = app_on(redis_server.url, prefix)

    def items() -> Iterator[tuple[int]]:
        for n in range(1, CHUNK + 101):
            yield (n,)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        send(app, items())
    assert app.enqueue("work", [7777]).created
    assert app.store.stats(Q).counts["pending"] in (2, 2 + CHUNK)
    app.close()


def test_scripts_flushed_between_chunks_are_reloaded(redis_server: Server, prefix: str) -> None:
    app = app_on(redis_server.url, prefix)
    client = redis.Redis(port=redis_server.port)
    flushed: list[object] = []

    def items() -> Iterator[tuple[int]]:
        for n in range(1, 3 * CHUNK + 1):
            if n == CHUNK:
                flushed.append(client.script_flush())
            yield (n,)

    assert send(app, items()) == 3 * CHUNK
    assert flushed
    assert stored_numbers(app) == list(range(1, 3 * CHUNK + 1))
    app.close()


def test_every_chunk_is_pipelined(redis_server: Server, prefix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other tests in this file would also pass without pipelining."""
    app = app_on(redis_server.url, prefix)
    answer = ahead.SentAhead.answer
    taken: list[int] = []

    def counted(self: ahead.SentAhead[object]) -> object:
        taken.append(1)
        return answer(self)

    monkeypatch.setattr(ahead.SentAhead, "answer", counted)
    assert send(app, ((n,) for n in range(1, 3 * CHUNK + 1))) == 3 * CHUNK
    assert len(taken) == 3
    app.close()
