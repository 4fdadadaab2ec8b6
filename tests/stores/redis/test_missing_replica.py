"""With enqueue_confirm, accepted work goes on while a replica is missing. In a cluster, only that work waits.

In a Cluster, the master repeats an unconfirmed write in each sweep. A parent is snoozed for 5 s at a time, until its
child is confirmed or has ended.
A pack with failed rows stays delayed, and repeats those rows after `job_id_ttl`.

A job's end is stored as an event in the job's queue, and a master copies it to the workflow's record. With
`enqueue_confirm`, an event in another queue than the record's is deleted only when
the record is confirmed. If a failover undoes the record before that, a master applies the event again. The workflow's
next jobs and its cancellation do not wait for this confirmation.
"""

from contextlib import ExitStack, closing

import pytest

from batchq import App, StoreError
from batchq.core.formats.steps import NewSignal, NewSteps
from batchq.core.formats.workflows import RecordVersion
from batchq.core.storage.store import NotConfirmed
from batchq.core.util.clock import monotonic
from batchq.features.workflows.forwarder import forward
from batchq.job import Completed, random_name
from batchq.master.tasks.base import Access
from batchq.stores.redis import accepted
from batchq.stores.redis.durability import Confirmation
from batchq.stores.redis.transport import sentinel
from batchq.stores.redis.transport.url import parse
from tests.support.logs import reasons
from tests.support.outages import complete_all
from tests.support.proxy import Proxy
from tests.support.rig import opened
from tests.support.servers import Server, flavours, free_port
from tests.support.snippets import override
from tests.support.spools import a_job
from tests.support.timeouts import retry_once
from tests.support.topology import Watched
from tests.support.waiting import DEADLINE_S, until


@pytest.fixture
def app_on(prefix):
    with ExitStack() as stack:
        yield lambda url, **settings: stack.enter_context(App(url, prefix=prefix, fallback=None, **settings))


@pytest.fixture
def waits(monkeypatch):
    """The commands of each wait for a confirmation."""
    seen, commands = [], Confirmation._commands

    def record(self, replicas, timeout_ms):
        made = commands(self, replicas, timeout_ms)
        if replicas:
            seen.extend(made)
        return made

    monkeypatch.setattr(Confirmation, "_commands", record)
    return seen


@pytest.fixture(scope="module")
def lone_node(starts_processes):
    """A cluster of one node, without a replica."""
    node = Server(flavours()[0], "--cluster-enabled", "yes", "--cluster-port", str(free_port()))
    node.client.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    until(lambda: b"cluster_state:ok" in node.client.execute_command("CLUSTER", "INFO"), "the cluster is up")
    yield node
    node.stop()


def cluster_url(node):
    return f"redis+cluster://127.0.0.1:{node.port}"


def start_work(app):
    """Start two chains of three jobs and a batch with a callback, and then require a replica."""
    work = app.job(name="work")(lambda *args: None)
    for _ in range(2):
        with app.workflow() as flow:
            flow.add(work).after(flow.add(work).after(flow.add(work)))
    with app.batch(on_success=work.options(queue="mail")):
        work.enqueue()
    app.store.confirm_enqueues("replicas:1")


def claim_one(app):
    app.enqueue("work")
    app.store.register("default", "w", 600_000)
    [claim] = app.store.claim("default", "w", 1, 0).claims
    return claim


def save_step(app, claim):
    return app.store.append_steps("default", claim.id, NewSteps("w", claim.token, [b"step"]))


def test_workflows_and_callbacks_go_on_and_warn_once(redis_server, app_on, short_wait, caplog):
    app = app_on(redis_server.url)
    start_work(app)
    while complete_all(app.store, "default"):
        list(forward(app.store, "default"))
    assert [flow.state for flow in app.workflows()] == ["completed"] * 2
    assert len(complete_all(app.store, "mail")) == 1
    assert len(reasons(caplog, "not_confirmed")) == 1
    with pytest.raises(NotConfirmed, match="a replica is missing"):
        app.enqueue("work")


def test_unconfirmed_enqueue_ends_an_outage(redis_server, prefix, spool, short_wait, monkeypatch):
    """Otherwise, only one job per second would reach a promoted replica."""
    retry_once(monkeypatch)
    monkeypatch.setattr("batchq.stores.redis.transport.connect.PROBE_EVERY_S", 3600)
    monkeypatch.setattr("batchq.stores.redis.transport.connect.PROBE_WAIT_S", 30)
    settings = {"prefix": prefix, "spool": spool, "fallback_ephemeral": True, "enqueue_confirm": "replicas:1"}
    with Proxy(redis_server.port) as proxy, App(proxy.url, **settings) as app:
        proxy.refusing = True
        app.enqueue("work")
        proxy.refusing = False
        app.store._links._probe_at = 0
        assert all(app.enqueue("work").spooled for _ in range(3))
        assert app.store.stats("default").counts["pending"] == 3


def test_enqueue_waits_in_full_only_once_for_a_replica_that_is_known_to_be_down(
    redis_server, app_on, short_wait, waits, monkeypatch
):
    monkeypatch.setattr("batchq.stores.redis.durability.PROBE_S", 0.001)
    app = app_on(redis_server.url, enqueue_confirm="replicas:1")
    app.store._redis._confirmation._known_replicas = sentinel.Replicas(live=1, replicating=0)
    for _ in range(2):
        with pytest.raises(NotConfirmed):
            app.enqueue("work")
    assert waits == [("WAIT", 1, 50), ("WAIT", 1, 1)]


def test_failed_wait_is_followed_by_short_probes_until_one_succeeds(redis_server, app_on, monkeypatch):
    now, limits = 0.0, []

    def wait_on(*args, has_written, limit_s):
        nonlocal now
        limits.append(limit_s)
        now += limit_s
        return "missing" if len(limits) < 4 else ""

    monkeypatch.setattr(accepted, "monotonic", lambda: now)
    monkeypatch.setattr(Confirmation, "wait_on", wait_on)
    store = app_on(redis_server.url, enqueue_confirm="replicas:1").store
    for pause_s in (0, 1, 2, 1, 10, 3, 0):
        now += pause_s
        store.enqueue("default", [a_job()], accepted=True)
    assert limits == [1, 0.1, 1, 0.1, 1]


@pytest.mark.parametrize("mode", ["reply", "replicas:1", "aof", "aof,replicas:1"])
def test_step_is_one_command_without_sentinel(redis_server, app_on, mode):
    with Proxy(redis_server.port) as proxy:
        app = app_on(proxy.url)
        claim = claim_one(app)
        save_step(app, claim)
        app.store.confirm_enqueues(mode)
        proxy.traffic.reset()
        save_step(app, claim)
        assert proxy.traffic.count().commands == 1


def test_step_survives_a_planned_failover_and_skips_a_missing_replica(
    flavour, starts_processes, app_on, waits, monkeypatch, request, caplog
):
    monkeypatch.setattr(sentinel, "_SILENT_MS", 600_000)
    servers = Watched(flavour)
    request.addfinalizer(servers.stop)
    watcher = servers.sentinels[0]
    until(lambda: watcher.client.sentinel_slaves("main")[0]["master-link-status"] == "ok", "the replica is seen")
    app = app_on(f"redis+sentinel://127.0.0.1:{watcher.port}/main/0")
    claim = claim_one(app)
    app.store.confirm_enqueues("aof,replicas:1")
    save_step(app, claim)
    assert [command[:2] for command in waits] == [("WAIT", 1)]

    def promote_during_the_wait(self, *args, wait_on=Confirmation.wait_on, **options):
        watcher.client.execute_command("SENTINEL", "FAILOVER", "main")
        address = watcher.client.sentinel_get_master_addr_by_name
        until(lambda: address("main")[1] == servers.replica.port, "the sentinel names the new primary")
        until(lambda: watcher.client.sentinel_slaves("main")[0]["port"] == servers.primary.port, "the failover ends")
        return wait_on(self, *args, **options | {"limit_s": 2 * sentinel.POLL_INTERVAL_S})

    # The old primary cannot become a replica, and the sentinel does not learn that the replica is cut off.
    servers.primary.client.execute_command("ACL", "SETUSER", "default", "-slaveof", "-replicaof")
    with monkeypatch.context() as patch:
        patch.setattr(sentinel, "_is_replicating", lambda replica: replica["port"] == servers.replica.port)
        patch.setattr(Confirmation, "wait_on", promote_during_the_wait)
        servers.cut_replica()
        save_step(app, claim)
    assert len(app_on(servers.replica.url).store.steps("default", claim.id).entries) == 2

    waits.clear()
    app.store.confirm_enqueues("replicas:1")
    assert save_step(app, claim).length == 3
    assert waits == []
    assert "A replica is missing" in caplog.text


def test_cluster_keeps_unconfirmed_events_without_an_outage(lone_node, app_on, short_wait, prefix):
    app = app_on(cluster_url(lone_node))
    start_work(app)
    complete_all(app.store, "default")
    access = Access(app.store, ["default"], lambda: 0)
    access.attempt(lambda: list(forward(app.store, "default")), "default")
    assert isinstance(access.error, StoreError)
    assert not access.has_outage

    # A failover loses the callback.
    lone_node.client.delete(*lone_node.client.keys(f"{prefix}:{{mail}}:*"))
    app.store.confirm_enqueues("reply")
    while complete_all(app.store, "default"):
        list(forward(app.store, "default"))
    assert [flow.state for flow in app.workflows()] == ["completed"] * 2
    assert len(complete_all(app.store, "mail")) == 1


def test_repeated_tries_do_not_fill_a_cluster(lone_node, app_on, short_wait, prefix):
    app = app_on(cluster_url(lone_node))
    parent, child = claim_one(app), a_job()._replace(given=True)
    app.store.confirm_enqueues("replicas:1")
    marks = lone_node.client.keys(f"{prefix}:*mark*")
    for _ in range(3):
        with pytest.raises(NotConfirmed):
            app.store.enqueue("default", [child], accepted=True)
    assert lone_node.client.keys(f"{prefix}:*mark*") == marks
    for _ in range(3):
        with pytest.raises(NotConfirmed):
            app.store.append_steps("default", parent.id, NewSignal("child", "", b"end"))
    assert len(app.store.steps("default", parent.id).entries) == 1


PARENTS = """
from batchq import current_job

@app.job
def charge():
    note("E")

@app.job(durable=True, max_attempts=1)
def order():
    current_job().invoke("charge", charge)

@app.job(durable=True, max_attempts=1)
async def async_order():
    await current_job().ainvoke("charge", charge)

@app.job(max_attempts=1)
def plain_order():
    try:
        current_job().invoke("charge", charge)
    except Exception:
        note("E")
"""


@pytest.mark.parametrize("is_cluster", [False, True])
def test_parent_uses_no_attempt(lone_node, redis_server, tmp_path, prefix, is_cluster):
    url = cluster_url(lone_node) if is_cluster else redis_server.url
    with opened(tmp_path, flavours()[0], url, prefix) as rig:
        rig.app(
            PARENTS
            + override("batchq.stores.redis.accepted", MAX_WAIT_S=0.01)
            + override("batchq.features.steps.saving", UNCONFIRMED_DELAY_S=0.1)
        )
        for name in ("order", "async_order", "plain_order"):
            rig.enqueue(name)
        pool = rig.start("--enqueue-confirm", "replicas:1", n=1)
        rig.until_counts(done=6, dead=0)
        assert len(rig.ledger.ends()) == 3
        assert not pool.lines("store_unavailable")
        pool.stop()


def spread_workflow(app):
    """Return a workflow of the default queue: two of its four jobs in `billing` are pending."""
    work = app.job(name="work", queue="billing")(lambda *args: None)
    with app.workflow() as flow:
        first = flow.add(work.options(queue="default"))
        charge, pack = flow.add(work).after(first), flow.add(work).after(first)
        flow.add(work).after(charge)
        flow.add(work).after(charge, pack)
    complete_all(app.store, "default")
    list(forward(app.store, "default"))
    return flow


def complete_one(app):
    app.store.register("billing", worker := random_name(), 600_000)
    [claim] = app.store.claim("billing", worker, 1, 0).claims
    app.store.acknowledge("billing", worker, [Completed(claim)])


def kept_events(app):
    """Forward the events of `billing`, and count those that remain."""
    list(forward(app.store, "billing"))
    return len(app.store.workflows().poll("billing").entries)


@pytest.fixture
def without_replica(monkeypatch):
    """The queues whose writes are not confirmed. Those of the others are."""
    queues, wait_on = set(), Confirmation.wait_on

    def wait(self, node, queue, required, **options):
        return wait_on(self, node, queue, required if queue in queues else 0, **options)

    monkeypatch.setattr(Confirmation, "wait_on", wait)
    monkeypatch.setattr(accepted, "PAUSE_S", 0)
    return queues


def test_workflow_ends_although_a_failover_undoes_its_record(lone_node, app_on, short_wait, without_replica, prefix):
    app = app_on(cluster_url(lone_node), enqueue_confirm="replicas:1")
    flow = spread_workflow(app)
    key = f"{prefix}:{{default}}:workflow:{flow.id}"
    replicated = lone_node.client.dump(key)
    without_replica.add("default")
    complete_one(app)
    assert kept_events(app) == 1
    assert app.store.stats("billing").counts["pending"] == 2

    lone_node.client.restore(key, 0, replicated, replace=True)
    without_replica.clear()
    # The next call to `billing` has more jobs than the one that the failover made the record forget.
    complete_one(app)
    assert kept_events(app) == 0
    assert len(complete_all(app.store, "billing")) == 2
    assert kept_events(app) == 0
    assert next(app.workflows()).state == "completed"


def test_event_is_kept_if_its_record_has_changed(lone_node, app_on, without_replica):
    app = app_on(cluster_url(lone_node), enqueue_confirm="replicas:1")
    flow, storage = spread_workflow(app), app.store.workflows()
    complete_one(app)
    [entry] = storage.poll("billing").entries
    assert storage.remove("billing", [entry], {entry.seq: RecordVersion("default", flow.id, b"undone")}) == 1
    assert storage.poll("billing").entries == [entry]


@pytest.mark.parametrize(
    "limit", ["stores.redis.workflows.MAX_UNCONFIRMED_S", "features.workflows.forwarder.POLL_LIMIT"]
)
def test_events_do_not_pile_up_without_a_replica(lone_node, app_on, short_wait, without_replica, monkeypatch, limit):
    app = app_on(cluster_url(lone_node), enqueue_confirm="replicas:1")
    spread_workflow(app)
    without_replica.add("default")
    while complete_all(app.store, "billing"):
        kept = kept_events(app)
    assert (kept, next(app.workflows()).state) == (4, "completed")
    monkeypatch.setattr(f"batchq.{limit}", 0)
    assert kept_events(app) == 0


def test_full_node_confirms_a_record(lone_node, app_on, without_replica, request):
    app = app_on(cluster_url(lone_node), enqueue_confirm="replicas:1")
    spread_workflow(app)
    complete_one(app)
    request.addfinalizer(lambda: lone_node.client.config_set("maxmemory", 0))
    lone_node.client.config_set("maxmemory", 1)
    assert kept_events(app) == 0


def test_cancellation_does_not_wait_for_a_replica(lone_node, app_on, without_replica):
    app = app_on(cluster_url(lone_node), enqueue_confirm="replicas:1")
    flow = spread_workflow(app)
    without_replica.add("default")
    assert flow.cancel()
    assert app.store.stats("billing").counts["pending"] == 0


@pytest.mark.parametrize(("is_cluster", "mode"), [(True, "reply"), (False, "replicas:1")])
def test_other_setups_confirm_no_record(lone_node, redis_server, app_on, without_replica, is_cluster, mode):
    app = app_on(cluster_url(lone_node) if is_cluster else redis_server.url, enqueue_confirm=mode)
    spread_workflow(app)
    complete_one(app)
    assert kept_events(app) == 0
    assert "workflow/confirm" not in app.store._redis._scripts


def test_replicas_are_counted_if_the_acl_allows_either_name_of_the_command(flavour, starts_processes, request):
    servers = Watched(flavour)
    request.addfinalizer(servers.stop)
    watcher = servers.sentinels[0]
    url = parse(f"redis+sentinel://127.0.0.1:{watcher.port}/main/0?sentinel_username=app&sentinel_password=secret")
    with closing(sentinel.SentinelConnector(url, socket_timeout_s=DEADLINE_S)) as connector:
        for name in ("replicas", "slaves", "replicas"):
            watcher.client.execute_command("ACL", "SETUSER", "app", "on", ">secret", "-@all", f"+sentinel|{name}")
            assert connector.replicas(monotonic() + DEADLINE_S).live == 1
