"""The circuit commands `batchq gates`, `trip` and `mend`."""

from __future__ import annotations

from batchq.core.config import Settings
from batchq.core.gates import Admission, Gate
from batchq.job import NewJob, pack_row
from batchq.stores.factory import open_store
from tests.support.commands import Run


def test_circuit_can_be_opened_listed_and_closed_manually(run: Run, url: str) -> None:
    store = open_store(url, Settings())
    store.enqueue("mail", [NewJob("a", pack_row("send"))])
    store.register("mail", "w1", 60_000)
    assert "no active limiters" in run("gates").err
    assert run("trip", "mail", "send:host", "--for", "10m").out == "mail  send:host  open\n"
    [claim] = store.claim("mail", "w1", 1, 0).claims
    store.admit("mail", "w1", [Admission(claim, (Gate("send:host", limit=4, threshold=5, reset_ms=1000),))])
    [limiter] = run("gates", "--json").lines
    assert (limiter["queue"], limiter["name"], limiter["phase"], limiter["waiting"]) == ("mail", "send:host", "open", 1)
    assert "open, " in run("gates", "-q", "mail").out
    status = run("status", "--json").json
    assert [circuit["name"] for circuit in status["queues"]["mail"]["circuits"]] == ["send:host"]
    assert "1 circuit open" in run("status").out
    assert run("mend", "mail", "send:host").out == "mail  send:host  closed\n"
    assert store.stats("mail").counts["pending"] == 1
    assert "circuits" not in run("status", "--json").json["queues"]["mail"]
