"""Tests for retries of jobs that call slow or failing HTTP servers."""

import http.server
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar

from tests.support.pool_commands import gaps_s
from tests.support.pools import on_spool
from tests.support.rig import Rig
from tests.support.snippets import time_limits_after


class Receiver(http.server.BaseHTTPRequestHandler):
    """An HTTP handler whose behaviour is selected by the request path."""

    seen: ClassVar[dict[str, list[float]]] = defaultdict(list)

    def do_POST(self) -> None:
        kind = self.path.split("/")[1]
        self.seen[self.path].append(time.monotonic())
        if kind in ("never", "drips"):
            if kind == "drips":
                self.send_response(200)
            for _ in range(100):
                if self.server.gone.wait(0.1):  # type: ignore[attr-defined]
                    return
                if kind == "drips":
                    self.wfile.write(b"x")
            return
        if kind == "reset":
            self.close_connection = True
            return
        late = kind.startswith("retry") and len(self.seen[self.path]) == 1
        self.send_response(429 if late else 500 if kind == "broken" else 200)
        if late:
            self.send_header("Retry-After", kind.removeprefix("retry"))
        self.end_headers()

    def log_message(self, *args: object) -> None:
        pass


@contextmanager
def receiver() -> Iterator[int]:
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    server.daemon_threads = True
    server.gone = threading.Event()  # type: ignore[attr-defined]
    Receiver.seen.clear()
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield server.server_address[1]
    finally:
        server.gone.set()  # type: ignore[attr-defined]
        server.shutdown()
        server.server_close()


WEBHOOK_APP = """
import http.client


from batchq import exponential


@app.job(max_attempts=4, backoff=exponential(0.15, cap=3600, jitter=0))
def deliver(port, path):
    note("S")
    connection = http.client.HTTPConnection("127.0.0.1", port)
    try:
        connection.request("POST", path)
        answer = connection.getresponse()
        answer.read()
    finally:
        connection.close()
    if answer.status == 429:
        raise Retry(after=float(answer.headers["Retry-After"]))
    if answer.status != 200:
        raise RuntimeError(f"status {answer.status}")
    note("E")
"""


@on_spool
def test_failing_http_calls_follow_the_timeout_backoff_and_retry_after(rig: Rig) -> None:
    rig.app(WEBHOOK_APP + time_limits_after("S"))
    with receiver() as port:
        kinds = ["never/1", "drips/1", "broken/1", "reset/1", "retry0.5/1", "retry0/1", "retry-7/1", "good/1", "good/2"]
        jobs = {
            kind: rig.enqueue("deliver", port, f"/{kind}", timeout_ms=300 if kind in kinds[:2] else None)
            for kind in kinds
        }
        unbounded = rig.enqueue("deliver", port, "/retry1000000000000/1")
        rig.start(n=4)
        rig.until_counts(dead=4, done=5, delayed=1)
        for kind in ("broken/1", "reset/1", "never/1", "drips/1"):
            gaps = gaps_s(rig.ledger.starts(jobs[kind]))
            assert len(gaps) == 3, kind
            assert all(gap >= wanted for wanted, gap in zip((0.15, 0.3, 0.6), gaps, strict=True)), kind
            assert len(Receiver.seen[f"/{kind}"]) <= 4
        assert gaps_s(rig.ledger.starts(jobs["retry0.5/1"]))[0] >= 0.5
        waits_ms = rig.job(unbounded).since_ms - rig.store.now_ms()
        assert waits_ms <= 3_600_000, "the cap of the backoff"
        assert rig.job(jobs["never/1"]).reason == "timed_out"
