"""A pool keeps serving its other queues when one is broken, and stops when one has a newer format."""

import re

import pytest

from tests.support.servers import Server


def test_idle_pool_stops_without_waiting_for_a_broken_queue(redis_server, rig_on):
    rig = rig_on(redis_server)
    pool = rig.start("-q", "broken,default", "--shutdown-timeout", "1h", "--lease", "1s")
    redis_server.client.set(f"{rig.prefix}:{{broken}}:leases", "x")
    rig.until(lambda: pool.lines("store_failed"), "the error is logged")
    assert pool.stop() == 0
    assert not pool.lines("not_given_back")


@pytest.mark.slow_variants("attempts|leases")
@pytest.mark.parametrize("name", ["delayed", "attempts", "leases"])
def test_a_burst_runs_all_healthy_jobs_and_then_fails(redis_server, rig_on, name):
    rig = rig_on(redis_server)
    rig.enqueue("work", queue="broken")
    bad, *_ = rig.enqueue_many("work", [()] * 41)
    redis_server.client.hset(f"{rig.prefix}:{{default}}:attempts", bad, "x")
    key = f"{rig.prefix}:{{broken}}:{name}"
    redis_server.client.set(key, "x")
    pool = rig.start("--burst", "-q", "broken,default", ready=False)
    assert pool.wait() == 1
    rig.until_counts(done=40, dead=1)
    assert "stored" in str(rig.job(bad).errors)
    assert key in "".join(pool.lines("store_failed"))
    assert not pool.lines("worker_died")


def test_a_newer_version_stops_the_pool_and_prevents_a_start(redis_server, rig_on):
    rig = rig_on(redis_server)
    running = rig.start()
    redis_server.client.set(f"{rig.prefix}:{{default}}:version", 3)
    for pool in (running, rig.start(ready=False)):
        assert pool.wait() == 1
        assert re.search(r"version 3 .* version 2", pool.log())
    assert len(running.lines("store_incompatible")) == 1


def test_a_pool_runs_on_a_server_without_info(serve, rig_on, monkeypatch):
    # The usual readiness check needs INFO.
    monkeypatch.setattr(Server, "answers", lambda server: "Ready to accept connections" in server.log())
    rig = rig_on(serve("--rename-command", "INFO", ""))
    rig.enqueue("work")
    assert "INFO" in "".join(rig.run_burst().lines("store_warning"))
    assert rig.stats().totals["completed"] == 1
