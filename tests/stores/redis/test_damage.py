"""Damaged Redis records, broken queues and format versions, as seen by the store, doctor and status."""

import json
from contextlib import closing

import pytest
from click.testing import CliRunner

from batchq import App
from batchq.cli.doctor import doctor
from batchq.cli.status import status
from batchq.core.formats.batch import NewBatch
from batchq.core.formats.states import ResultCode, State
from batchq.core.jobs.attempt import parse_claim
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.errors import StoreCorrupt, StoreDenied, StoreVersion
from batchq.job import Buried, Completed, NewJob, pack_error, pack_row
from batchq.stores.redis import scripts
from batchq.stores.redis.store import RedisStore
from tests.stores.redis.keys import NAMES
from tests.support.operations import Q, listed
from tests.support.outages import documented_rights

DAY_MS = 86_400_000
ERROR = pack_error("ValueError", "no", attempt=1, at_ms=1_767_225_600_000)


@pytest.fixture
def client(redis_server):
    return redis_server.client


@pytest.fixture
def key(prefix):
    return lambda name: f"{prefix}:{{{Q}}}:{name}"


@pytest.fixture
def cli(redis_server, prefix, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BATCHQ_SPOOL", str(tmp_path / "spool"))

    def invoke(command, *args, url=redis_server.url):
        args = [*args, "--url", url, "--prefix", prefix]
        return CliRunner().invoke(command, args, standalone_mode=False, catch_exceptions=False)

    return invoke


@pytest.fixture
def restricted_url(redis_server, client, prefix):
    """The URL of a user, named like the prefix, who has only the required permissions."""
    client.execute_command("ACL", "SETUSER", prefix, *documented_rights(), f"~{prefix}:*", "-hscan", "-hlen")
    yield f"redis://{prefix}:change-me@127.0.0.1:{redis_server.port}/0"
    client.acl_deluser(prefix)


def put(store, *ids, queue=Q, **options):
    store.enqueue(queue, [NewJob(id, pack_row("send"), **options) for id in ids])


def claim(store):
    store.register(Q, "w", DAY_MS)
    return store.claim(Q, "w", 100, 0).claims


def findings(result, about="data"):
    lines = map(json.loads, result.stdout.splitlines())
    return [(one["level"], one["text"]) for one in lines if one["about"] == about]


@pytest.mark.parametrize("value", [b"a b", b"-500", b"1.5", b"9" * 30, b"\xff"])
@pytest.mark.parametrize("name", ["attempts", "notes", "priority", "rows"])
def test_a_damaged_job_does_not_affect_the_others(store, client, key, name, value):
    put(store, *map(str, range(41)))
    client.hset(key(name), "0", value)
    assert store.stats(Q).counts["pending"] == len(listed(store, State.PENDING)) == 41
    bad, *good = claim(store)
    with pytest.raises(ValueError, match=None if name == "rows" else name):
        parse_claim(bad)
    assert [parse_claim(one)["job"] for one in good] == ["send"] * 40
    outcomes = [Buried(bad, "damaged", ERROR), *map(Completed, good)]
    assert store.exchange(Q, "w", outcomes, 0, 0).codes == (ResultCode.OK,) * 41
    assert store.get(Q, "0").reason == "damaged"
    assert store.orphans(Q) == []
    if name != "rows":
        store.requeue(Q, ["0"])
        assert parse_claim(claim(store)[0])["job"] == "send"


@pytest.mark.parametrize("value", [b"", b"closed 1", b"ajar" + b" 0" * 10, b"\xff"])
def test_a_damaged_limiter_is_rebuilt_from_its_permits(store, client, key, value):
    put(store, *"abcd")
    admissions = [Admission(one, (LimiterSpec("g", limit=3),)) for one in claim(store)]
    assert store.admit(Q, "w", admissions[:2]) == [ResultCode.OK] * 2
    client.hset(key("gates"), "g", value)
    assert store.admit(Q, "w", admissions[2:]) == [ResultCode.OK, ResultCode.PARKED]
    assert [(gate.busy, gate.waiting) for gate in store.gates(Q)] == [(3, 1)]


@pytest.mark.parametrize("name", sorted(scripts.QUEUE_KEYS.keys() - {"active", "mark"}))
def test_a_key_of_the_wrong_type_is_named(store, client, key, name):
    client.sadd(key(name), "x")
    with pytest.raises(StoreCorrupt) as raised:
        store.check_queue(Q)
    assert f"{key(name)} " in str(raised.value)
    client.delete(key(name))


def test_every_script_refuses_a_newer_version_before_writing(store, client, key):
    client.set(key("version"), 3)
    for name in NAMES:
        with pytest.raises(StoreVersion, match=r"version 3 .* version 2"):
            store._redis.run_script(name, Q, [])
    for read in (store.stats, store.leases, store.gates, store.batches):
        with pytest.raises(StoreVersion, match=r"version 3 .* version 2"):
            read(Q)
    assert len(client.keys(key("*"))) == 1
    client.set(key("version"), 1)
    put(store, "a")
    assert len(claim(store)) == 1


def test_a_producer_does_not_spool_for_a_newer_version(redis_server, client, prefix, key, spool):
    client.set(key("version"), 3)
    with closing(App(url=redis_server.url, prefix=prefix, spool=str(spool), fallback_ephemeral=True)) as app:

        @app.job(name="send", queue=Q)
        def send():
            pass

        with pytest.raises(StoreVersion, match=r"version 3 .* version 2"):
            send.enqueue()
        assert app.stats()["spool"]["jobs"] == 0


def test_doctor_restores_jobs_to_their_states(store, client, key, cli):
    put(store, "dead", "completed", "active")
    dead, completed, _ = claim(store)
    store.exchange(Q, "w", [Buried(dead, "buried", ERROR), Completed(completed, b"1", DAY_MS)], 0, 0)
    put(store, "delayed", delay_ms=DAY_MS)
    put(store, "pending")
    assert findings(cli(doctor, "--json")) == []
    client.delete(*map(key, ("dead", "completed", "delayed", "pending")))
    problem = "jobs in no state: 4 (completed, dead, delayed, pending)"
    assert findings(cli(doctor, "--json")) == [("bad", f"{Q}: {problem}")]
    assert findings(cli(doctor, "--json", "--repair")) == [("ok", f"{Q}: repaired {problem}")]
    assert findings(cli(doctor, "--json", "--repair")) == []
    for name in ("dead", "completed", "delayed", "pending", "active"):
        assert listed(store, State(name)) == [name]


def test_restoring_a_job_fences_its_previous_worker(store, client, key):
    put(store, "a")
    [old] = claim(store)
    client.delete(key("leases"))
    assert store.orphans(Q, repair=True) == ["a"]
    assert store.acknowledge(Q, "w", [Completed(old)]) == [ResultCode.STALE]
    assert listed(store, State.PENDING) == ["a"]


@pytest.mark.gate
def test_one_orphan_is_found_in_a_large_queue(store, client, key):
    put(store, *map(str, range(10_500)))
    assert store.orphans(Q) == []
    client.lrem(key("pending"), 1, "7000")
    assert store.orphans(Q) == store.orphans(Q, repair=True) == ["7000"]


def test_jobs_finish_despite_a_damaged_counter_and_batch(store, client, key, cli):
    store.begin(Q, NewBatch("letters"))
    put(store, "a", "b", batch="letters")
    client.hset(key("meta"), "completed", "x")
    client.hset(key("batches"), "letters", "x")
    assert store.acknowledge(Q, "w", [Completed(one) for one in claim(store)]) == [ResultCode.OK] * 2
    assert findings(cli(doctor, "--json", "--repair")) == [
        ("ok", f"{Q}: repaired damaged counters: 1 (completed)"),
        ("bad", f"{Q}: damaged batch records: 1 (letters)"),
    ]
    assert store.stats(Q).totals["completed"] == 2


@pytest.mark.parametrize(("name", "value"), [("delayed", "x"), ("attempts", "x"), ("version", "3"), ("version", "x")])
def test_status_and_doctor_report_a_broken_queue_and_the_others(store, client, key, cli, name, value):
    put(store, "a")
    put(store, "b", queue="working")
    client.set(key(name), value)
    shown = cli(status)
    assert shown.return_value == 1
    assert "working" in shown.stdout
    assert key(name) in shown.stderr
    data = json.loads(cli(status, "--json").stdout)
    assert (list(data["queues"]), list(data["broken_queues"])) == (["working"], [Q])
    examined = cli(doctor, "--json")
    [(level, text)] = findings(examined)
    assert level == "bad"
    assert key(name) in text
    assert findings(examined, "queues")[0][1].startswith("no pool serves queue working")
    client.delete(key(name))


def test_the_scan_permissions_are_optional(store, cli, restricted_url):
    put(store, "a")
    assert cli(status, url=restricted_url).return_value == 0
    examined = cli(doctor, "--json", url=restricted_url)
    assert [findings(examined, about)[0][0] for about in ("rights", "data")] == ["ok", "warn"]
    assert findings(cli(doctor, "--json", "--repair", url=restricted_url))[0][0] == "bad"


def test_register_detects_each_missing_permission(client, prefix, key, restricted_url):
    with closing(RedisStore(restricted_url, prefix=prefix)) as store:
        for command in scripts.commands():
            client.execute_command("ACL", "SETUSER", prefix, f"-{command}")
            with pytest.raises(StoreDenied, match=rf"\b{command.lower()}\b"):
                store.register(Q, "w", DAY_MS)
            assert not client.exists(key("leases"))
            client.execute_command("ACL", "SETUSER", prefix, f"+{command}")
        assert store.register(Q, "w", DAY_MS) is ResultCode.OK
