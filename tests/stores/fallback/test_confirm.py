"""forward_confirm keeps forwarded files in the spool until Redis has persisted their jobs."""

import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from batchq.core.formats.states import State
from batchq.core.settings.config import load
from batchq.core.storage.store import Concern, Ingested, RetentionPeriods
from batchq.core.util.clock import ManualClock
from batchq.errors import SpoolError, StoreUnavailable
from batchq.job import random_name
from batchq.spool import drop, inbox
from batchq.stores.factory import open_drain
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.durability import ForwardConfirm
from batchq.stores.redis.store import RedisStore
from tests.stores.fallback.confirmation import (
    AOF,
    SYNCED,
    UNSYNCED,
    aof_size,
    cut_power,
    forwarder_to,
    sent_files,
    spool_jobs,
)
from tests.support.cluster import queues_apart
from tests.support.outages import complete_all
from tests.support.proxy import Proxy
from tests.support.servers import Server, free_port
from tests.support.spools import Q, a_job
from tests.support.topology import Cluster
from tests.support.waiting import let_pass, until


def forward_all(forwarder: RedisDrain) -> None:
    def is_empty() -> bool:
        forwarder.run()
        return not forwarder.waiting() + forwarder.unconfirmed()

    until(is_empty, "all files are forwarded and confirmed")


@pytest.mark.parametrize("confirm", ["waitaof", "grace", "reply"])
def test_jobs_lost_before_the_aof_sync_are_resent_unless_confirm_is_reply(
    valkey: Callable[..., Server], spool: Path, confirm: ForwardConfirm
) -> None:
    server = valkey(*UNSYNCED)
    ids = spool_jobs(spool, "a", "b")
    before = aof_size(server)
    assert forwarder_to(server, spool, confirm, hold_s=60.0).run() == Ingested(2, 2, 0)
    store = RedisStore(server.url, prefix="c")
    assert store.stats(Q).counts["pending"] == 2
    assert len(sent_files(spool)) == (0 if confirm == "reply" else 2)
    cut_power(server, before)
    assert store.stats(Q).counts["pending"] == 0
    forward_all(forwarder_to(server, spool, confirm))
    assert sorted(complete_all(store)) == ([] if confirm == "reply" else ids)
    assert inbox.census(spool) == inbox.Census(0, 0, 0)


@pytest.mark.slow_variants("grace")
@pytest.mark.parametrize("confirm", ["waitaof", "grace"])
def test_resent_jobs_come_before_newly_spooled_jobs(
    valkey: Callable[..., Server], spool: Path, confirm: ForwardConfirm
) -> None:
    server = valkey(*UNSYNCED)
    spool_jobs(spool, "a", "b")
    before = aof_size(server)
    forwarder = forwarder_to(server, spool, confirm, hold_s=60.0)
    forwarder.run()
    cut_power(server, before)
    server.client.config_set("appendfsync", "no")
    spool_jobs(spool, "c")
    forwarder.run()
    store = RedisStore(server.url, prefix="c")
    assert [job.id for job in store.jobs(Q, State.PENDING).jobs] == ["a", "b", "c"]


@pytest.mark.slow_variants("waitaof")
@pytest.mark.parametrize("confirm", ["waitaof", "grace"])
def test_jobs_resent_after_a_restart_do_not_run_twice(
    valkey: Callable[..., Server], spool: Path, confirm: ForwardConfirm, caplog: pytest.LogCaptureFixture
) -> None:
    server = valkey(*UNSYNCED)
    ids = spool_jobs(spool, "a", "b")
    forwarder_to(server, spool, confirm, hold_s=60.0).run()
    store = RedisStore(server.url, prefix="c")
    assert sorted(complete_all(store)) == ids
    server.kill()
    server.start(*SYNCED)
    forward_all(forwarder_to(server, spool, confirm))
    assert "forwarding_again files=2" in caplog.text
    assert complete_all(store) == []
    assert store.stats(Q).totals["enqueued"] == 2


def test_new_connection_does_not_confirm_unsynced_writes(valkey: Callable[..., Server], spool: Path) -> None:
    """WAITAOF succeeds immediately on a connection that has written nothing."""
    server = valkey(*UNSYNCED)
    spool_jobs(spool, "a")
    forwarder_to(server, spool, "waitaof").run()
    store = RedisStore(server.url, prefix="c")
    probe = store.persistence_probe()
    probe.write(store.probe_keys())
    assert not probe.is_synced(300)
    probe.close()
    assert not probe.is_synced()
    other = forwarder_to(server, spool, "waitaof")
    assert other.run() == Ingested()
    assert other.unconfirmed() == len(sent_files(spool)) == 1
    server.client.config_set("appendfsync", "always")
    forward_all(forwarder_to(server, spool, "waitaof"))
    assert complete_all(store) == ["a"]


def test_new_files_are_forwarded_while_a_confirmation_is_pending(valkey: Callable[..., Server], spool: Path) -> None:
    server = valkey(*UNSYNCED)
    ids = spool_jobs(spool, "a")
    store = RedisStore(server.url, prefix="c", patience_s=0)
    forwarder = RedisDrain(store, spool, RetentionPeriods(), confirm="waitaof", hold_s=0.0)
    forwarder.run()
    for id in ("b", "c"):
        ids += spool_jobs(spool, id)
        assert forwarder.run() == Ingested(1, 1, 0)
    assert forwarder.unconfirmed() == 3
    server.client.config_set("appendfsync", "always")
    forward_all(forwarder)
    assert complete_all(store) == ids


@pytest.mark.slow_variants("waitaof")
@pytest.mark.parametrize(("confirm", "hold_ms"), [("waitaof", 2000), ("grace", 5000)])
def test_file_is_not_confirmed_before_the_hold_time(
    valkey: Callable[..., Server], spool: Path, confirm: ForwardConfirm, hold_ms: int
) -> None:
    """With `appendfsync everysec`, some servers report a sync too early."""
    store, clock = RedisStore(valkey(*AOF, *SYNCED).url, prefix="c"), ManualClock()
    spool_jobs(spool, "a")
    forwarder = RedisDrain(store, spool, RetentionPeriods(), confirm=confirm, clock=clock)
    forwarder.run()
    clock.advance(hold_ms - 1)
    forwarder.run()
    assert forwarder.waiting() == 0
    assert forwarder.unconfirmed() == 1
    clock.advance(1)
    forward_all(forwarder)
    assert forwarder.unconfirmed() == 0
    assert complete_all(store) == ["a"]


@pytest.mark.slow_variants("grace")
@pytest.mark.parametrize("confirm", ["waitaof", "grace"])
def test_demoted_primary_does_not_confirm(
    valkey: Callable[..., Server], single_attempt: Callable[..., RedisStore], spool: Path, confirm: ForwardConfirm
) -> None:
    server = valkey(*UNSYNCED)
    spool_jobs(spool, "a")
    forwarder_to(server, spool, confirm, hold_s=60.0).run()
    server.client.replicaof("127.0.0.1", free_port())
    server.client.config_set("appendfsync", "always")
    with pytest.raises(StoreUnavailable, match="replica"):
        RedisDrain(single_attempt(server.url, prefix="c"), spool, RetentionPeriods(), confirm=confirm, hold_s=0).run()
    assert len(sent_files(spool)) == 1
    server.client.replicaof("NO", "ONE")
    forward_all(forwarder_to(server, spool, confirm))
    assert complete_all(RedisStore(server.url, prefix="c")) == ["a"]


def test_unconfirmed_files_are_cleared_after_switching_to_reply(store: RedisStore, spool: Path) -> None:
    spool_jobs(spool, "a", "b")
    RedisDrain(store, spool, RetentionPeriods(), confirm="grace", hold_s=60.0).run()
    assert complete_all(store) == ["a", "b"]
    plain = RedisDrain(store, spool, RetentionPeriods())
    assert plain.unconfirmed() == 2
    forward_all(plain)
    assert complete_all(store) == []
    assert inbox.census(spool) == inbox.Census(0, 0, 0)


@pytest.mark.parametrize(
    ("options", "user", "confirm", "message"),
    [
        ((), "", "waitaof", "Set appendonly yes"),
        ((*AOF, "--rename-command", "WAITAOF", ""), "", "waitaof", "Redis 7.2 or newer, or Valkey"),
        (AOF, "-waitaof", "waitaof", r"\+waitaof"),
        ((), "-info", "grace", "info.*or set forward_confirm = reply"),
    ],
)
def test_server_that_cannot_confirm_gets_no_jobs_and_causes_a_warning(
    valkey: Callable[..., Server],
    spool: Path,
    options: tuple[str, ...],
    user: str,
    confirm: ForwardConfirm,
    message: str,
) -> None:
    server = valkey(*options)
    url = server.url
    if user:
        server.client.acl_setuser("some", enabled=True, passwords=["+p"], keys=["*"], commands=["+@all", user])
        url = url.replace("//", "//some:p@")
    spool_jobs(spool, "a")
    store = RedisStore(url, prefix="c")
    with pytest.raises(SpoolError, match=message):
        RedisDrain(store, spool, RetentionPeriods(), confirm=confirm).run()
    assert store.stats(Q).totals["enqueued"] == 0
    assert inbox.census(spool).files == 1
    flags = {"url": url, "prefix": "c", "spool": str(spool), "forward_confirm": confirm}
    [warning] = open_drain(store, load(flags, environ={})).warnings()
    assert isinstance(warning, Concern)
    assert warning.grave


def test_slow_server_that_cannot_confirm_gets_no_jobs(valkey: Callable[..., Server], spool: Path) -> None:
    def delay_error(reply: bytes) -> bool:
        if reply.startswith(b"-ERR"):
            time.sleep(0.2)
        return False

    server = valkey()
    spool_jobs(spool, "a")
    with Proxy(server.port) as proxy:
        proxy.cut = delay_error
        with pytest.raises(SpoolError, match="Set appendonly yes"):
            RedisDrain(RedisStore(proxy.url, prefix="c"), spool, RetentionPeriods(), confirm="waitaof").run()
    assert RedisStore(server.url, prefix="c").stats(Q).totals["enqueued"] == 0


@pytest.mark.slow_variants("grace")
@pytest.mark.parametrize("confirm", ["waitaof", "grace"])
def test_forwarding_waits_for_a_full_server_and_logs_once(
    valkey: Callable[..., Server], spool: Path, confirm: ForwardConfirm, caplog: pytest.LogCaptureFixture
) -> None:
    server = valkey(*AOF, "--maxmemory-policy", "noeviction")
    ids = spool_jobs(spool, "a", "b")
    store = RedisStore(server.url, prefix="c")
    holding = RedisDrain(store, spool, RetentionPeriods(), confirm="grace", hold_s=60.0)
    assert holding.run(files=1).files == 1
    server.client.config_set("maxmemory", 1)
    settings = load({"url": server.url, "spool": str(spool), "forward_confirm": confirm}, environ={})
    assert open_drain(store, settings).warnings() == []
    forwarder = forwarder_to(server, spool, confirm)
    for _ in range(3):
        assert forwarder.run() == Ingested()
    assert forwarder.waiting() == 1
    assert forwarder.unconfirmed() == 1
    assert caplog.text.count("forwarding_stands") == caplog.text.count(" unconfirmed ") == 1
    server.client.config_set("maxmemory", 0)
    forward_all(forwarder)
    assert complete_all(store) == ids


def test_check_confirm_reports_a_server_that_never_syncs(valkey: Callable[..., Server]) -> None:
    store = RedisStore(valkey(*UNSYNCED).url)
    with pytest.raises(SpoolError, match="did not sync within 2 s; set appendfsync everysec"):
        store.check_confirm("waitaof", syncs=True)


@pytest.mark.process
def test_file_with_jobs_for_three_cluster_nodes_is_confirmed(spool: Path) -> None:
    cluster = Cluster("valkey")
    try:
        for node in cluster.nodes:
            node.client.config_set("appendonly", "yes")
        store = RedisStore(cluster.url, prefix="c")
        queues = queues_apart(cluster, "c")
        modes: tuple[ForwardConfirm, ...] = ("waitaof", "grace")
        for confirm in modes:
            drop(spool, [(queue, a_job(f"{confirm}-{queue}", given=True)) for queue in queues])
            assert RedisDrain(store, spool, RetentionPeriods(), confirm=confirm, hold_s=60.0).run() == Ingested(1, 3, 0)
            forward_all(RedisDrain(store, spool, RetentionPeriods(), confirm=confirm, hold_s=0.0))
            assert sorted(id for queue in queues for id in complete_all(store, queue)) == [
                f"{confirm}-{queue}" for queue in sorted(queues)
            ]
    finally:
        cluster.stop()


# -- random kills ------------------------------------------------------------------------------------------------------

GRACE_S = 0.6

FORWARD = """
import sys, time
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.store import RedisStore
from batchq.errors import StoreUnavailable
from batchq.core.storage.store import RetentionPeriods
store = RedisStore(sys.argv[1], prefix="c", patience_s=0.2)
forwarder = RedisDrain(store, sys.argv[2], RetentionPeriods(), confirm=sys.argv[3], hold_s=float(sys.argv[4]))
print(flush=True)
while True:
    try:
        if not forwarder.run(3, 3).files:
            time.sleep(0.005)
    except StoreUnavailable:
        time.sleep(0.02)
"""


@contextmanager
def two_forwarders(server: Server, spool: Path, confirm: ForwardConfirm) -> Iterator[None]:
    """Run two forwarder processes, and kill them when the block ends."""
    command = [sys.executable, "-c", FORWARD, server.url, str(spool), confirm, str(GRACE_S)]
    running = [subprocess.Popen(command, stdout=subprocess.PIPE) for _ in range(2)]
    try:
        for one in running:
            with one.stdout:
                one.stdout.readline()
        yield
    finally:
        for one in running:
            one.kill()
            one.wait()


@pytest.mark.slow_variants("grace")
@pytest.mark.parametrize("confirm", ["waitaof", "grace"])
def test_random_kills_of_server_and_forwarders_lose_and_duplicate_no_job(
    valkey: Callable[..., Server], spool: Path, confirm: ForwardConfirm
) -> None:
    server, rng = valkey(*UNSYNCED), random.Random(5)
    ids: list[str] = []

    def synced() -> int:
        """Sync the AOF and return its size."""
        server.client.config_set("appendfsync", "always")
        server.client.set("sync", 1)
        server.client.config_set("appendfsync", "no")
        return aof_size(server)

    for _ in range(2):
        began, kept = time.monotonic(), aof_size(server)
        with two_forwarders(server, spool, confirm):
            for _ in range(4):
                ids += spool_jobs(spool, *(random_name() for _ in range(5)))
                let_pass(rng.uniform(0.05, 0.15))
                began, kept = time.monotonic(), synced()
            ids += spool_jobs(spool, *(random_name() for _ in range(5)))
            let_pass(rng.uniform(0.02, 0.1))
        server.kill()
        [log] = Path(server.folder).glob("appendonlydir/*.incr.aof")
        if time.monotonic() - began < GRACE_S * 0.8:
            # On a slow machine the grace period may be over, and then the data must not be lost.
            os.truncate(log, kept)
        server.start()
    server.client.config_set("appendfsync", "always")
    forward_all(forwarder_to(server, spool, confirm))
    assert sorted(complete_all(RedisStore(server.url, prefix="c"))) == sorted(ids)
    assert inbox.census(spool) == inbox.Census(0, 0, 0)
