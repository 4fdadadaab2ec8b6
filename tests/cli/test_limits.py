"""`batchq limits`."""

from batchq import App
from batchq.client.overrides import declared_limiters
from batchq.core.settings.config import Settings
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.job import Completed, NewJob, Retried, pack_row
from batchq.stores.factory import open_store
from tests.support.commands import Run
from tests.support.operations import an_error
from tests.support.waiting import until


def test_circuit_can_be_opened_listed_and_closed_manually(run: Run, url: str) -> None:
    store = open_store(url, Settings())
    store.enqueue("mail", [NewJob("a", pack_row("send"))])
    store.register("mail", "w1", 60_000)
    assert "no active limiters" in run("limits").err
    assert run("limits", "open", "mail", "send:host", "--for", "10m").out == "mail  send:host  open\n"
    [claim] = store.claim("mail", "w1", 1, 0).claims
    store.admit("mail", "w1", [Admission(claim, (LimiterSpec("send:host", limit=4, threshold=5, reset_ms=1000),))])
    [limiter] = run("limits", "--json").lines
    assert (limiter["queue"], limiter["name"], limiter["phase"], limiter["waiting"]) == ("mail", "send:host", "open", 1)
    assert "open, " in run("limits", "-q", "mail").out
    status = run("status", "--json").json
    assert [circuit["name"] for circuit in status["queues"]["mail"]["circuits"]] == ["send:host"]
    shown = run("status").ended(0).out
    assert shown.index("has 1 open circuit") < shown.index("1 circuit open")
    assert run("limits", "close", "mail", "send:host").out == "mail  send:host  closed\n"
    assert store.stats("mail").counts["pending"] == 1
    assert "circuits" not in run("status", "--json").json["queues"]["mail"]


def test_limit_can_be_set_listed_and_reset(run: Run, url: str) -> None:
    refused = run("limits", "set", "mail", "send", "--limit", "2")
    assert refused.code != 0
    assert "No handlers are known" in refused.err
    app, store = App(), open_store(url, Settings())
    app.job(name="send", queue="mail", rate="5/s", key=str)(lambda host: None)
    store.publish("pool", {"queues": ["mail"], "limiters": list(map(list, declared_limiters(app.registry)))}, 600_000)

    done = run("limits", "set", "mail", "send:acme", "--rate", "500/m", "--for", "2h")
    assert (done.code, done.out) == (0, "mail  send:acme  rate 500/1m for 2h (code: rate 5/1s)\n")
    assert "Check that the key is right" in done.err
    assert "each key keeps its own limit" in run("limits", "set", "mail", "send", "--limit", "2").out
    assert run("limits", "set", "mail", "--limit", "9").code == 0
    listed = run("limits").out
    assert "left (code: rate 5/1s)" in listed
    assert "until reset (code: no limit)" in listed
    assert [(line["name"], line["limit"], line["override"]["code_rate"]) for line in run("limits", "--json").lines] == [
        ("queue mail", 9, 0),
        ("send", 2, 0),
        ("send:acme", 0, 5),
    ]

    assert run("limits", "reset", "mail").out == "mail  queue mail  reset\n"
    again = run("limits", "reset", "mail")
    assert again.code != 0
    assert "has no override" in again.err
    assert "Did you mean send?" in run("limits", "set", "mail", "sned", "--limit", "2").err


def test_opening_a_handler_that_has_keys_warns(run, here):
    (here / "keyed.py").write_text(
        "from batchq import App\napp = App()\napp.job(name='send', limit=1, key=str)(lambda host: None)\n"
    )
    env = {"BATCHQ_APP": "keyed:app"}
    done = run("limits", "open", "default", "send", env=env).ended(0, "holds back NO jobs", "Open send:KEY")
    assert done.out == "default  send  open\n"
    assert "circuit" not in run("limits", "open", "default", "send:2", env=env).ended(0).err


def test_circuit_that_is_opened_before_its_override_holds_back_every_key():
    app, sent = App(), []

    @app.job(name="send", limit=1, key=str)
    def send(host):
        sent.append(host)

    with app.testing() as jobs:
        app.open_circuit("send", "default")
        app.set_limit("send", queue="default", limit=5)
        send.enqueue_many([("a",), ("b",)])
        jobs.run_pending()
        assert sent == []
        app.close_circuit("send", "default")
        jobs.run_for("1s")
    assert sorted(sent) == ["a", "b"]


def test_circuit_whose_time_has_passed_is_listed_as_ready_for_a_probe(run, scene):
    scene.pending("a")
    scene.store.trip("default", "send", 1)
    until(lambda: scene.store.now_ms() > scene.store.gates("default")[0].until_ms, "the time to pass")
    assert "open, next job probes" in run("limits").out


def test_paced_circuit_is_listed_and_explained(run, url):
    store = open_store(url, Settings())
    store.enqueue("mail", [NewJob(name, pack_row("send")) for name in "abcdefgh"])
    store.register("mail", "w1", 600_000)
    limiters = (LimiterSpec("send", limit=1, threshold=1, reset_ms=1),)

    def start_one():
        store.promote("mail")
        claims = store.claim("mail", "w1", 10, 0).claims
        codes = store.admit("mail", "w1", [Admission(claim, limiters) for claim in claims])
        return [claim for claim, code in zip(claims, codes, strict=True) if code == "ok"]

    for _ in range(2):
        [claim] = until(start_one, "a job starts")
        store.acknowledge("mail", "w1", [Retried(claim, 600_000, 9, an_error("429"))])
        [probe] = until(start_one, "the probe starts")
        store.acknowledge("mail", "w1", [Completed(probe)])
    listed = run("limits")
    # A pace starts at twice the rate of full speed, which was one job for each `reset_ms`.
    assert "closed, paced at 2004/s" in listed.out
    assert "`batchq limits close QUEUE NAME` ends it" in listed.err
    assert [limiter["pace"] for limiter in run("limits", "--json").lines] == [2004]
    assert "its backlog is paced at 2004 a second" in run("show", "h", "-q", "mail").out
    run("limits", "close", "mail", "send")
    assert "pace" not in run("limits", "--json").lines[0]
