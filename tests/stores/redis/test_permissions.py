"""Redis passwords and ACL permissions."""

import re
from collections.abc import Callable
from contextlib import closing

import pytest
import redis

from batchq.admin.checks.permissions import check_permissions
from batchq.core.formats.states import COUNTED, ResultCode, State
from batchq.core.settings.config import load
from batchq.core.storage.overrides import Override
from batchq.errors import StoreDenied
from batchq.job import IdempotencyKey, NewJob, Released, new_id, pack_row
from batchq.stores.redis.store import RedisStore
from tests.stores.redis.users import url_of
from tests.support.drive import check, drive
from tests.support.operations import is_notified
from tests.support.outages import documented_rights
from tests.support.rig import Rig
from tests.support.servers import Server

Serve = Callable[..., Server]
RigOn = Callable[[Server], Rig]


def a_job() -> NewJob:
    return NewJob(new_id(), pack_row("work"))


def test_wrong_password_is_reported_without_showing_it(serve: Serve, prefix: str) -> None:
    server = serve()
    server.client.config_set("requirepass", "right")
    for url in (server.url, url_of(server, ":wrong-one")):
        store = RedisStore(url, prefix=prefix)
        with pytest.raises(StoreDenied, match=r"user and password") as denied:
            store.enqueue("mail", [a_job()])
        assert "wrong-one" not in str(denied.value)
        store.close()


def test_documented_acl_is_sufficient_and_minimal(serve: Serve, prefix: str) -> None:
    server = serve()
    rules = documented_rights()
    server.client.execute_command("ACL", "SETUSER", "batchq", *rules)
    store = RedisStore(url_of(server, "batchq:change-me"), prefix="bq")
    drive(store)
    check(store, "with minimal permissions")
    assert store.info().version == "unknown"
    assert "INFO is forbidden" in store.warnings()[0]
    store.publish("m1", {"id": "m1"}, 3_600_000)
    assert store.masters() == [{"id": "m1"}]
    store.publish("m1", {}, 0)
    store.request_quiet("m1", quiet=True)
    store.override("mail", "send", Override(limit=1), "send", 1000)
    store.gates("mail")
    for state in COUNTED:
        page = store.jobs("mail", state, limit=1)
        if page.cursor:
            store.jobs("mail", state, cursor=page.cursor)
    store.first_ended("mail", State.DEAD, 1, "after")
    store.leases("mail")
    store.queues()
    store.notify("mail")
    with closing(store.wake_waiter(["mail"])) as waiter:
        # Only its reply shows that the server has run the BLPOP.
        waiter.arm()
        assert is_notified(waiter)
    store.register("mail", "w9", 60_000)
    store.enqueue("mail", [a_job()])
    [claim] = store.claim("mail", "w9", 1, 0).claims
    assert store.acknowledge("mail", "w9", [Released(claim)]) == [ResultCode.OK]
    assert store.cancel("mail", [claim.id]) == [ResultCode.CANCELLED]
    store.close()
    used = {name.removeprefix("cmdstat_") for name in server.client.info("commandstats")}
    # Hosts that run 0.2.0 need SISMEMBER.
    assert {permission[1:] for permission in rules if permission.startswith("+")} - used <= {"sismember"}


def test_doctor_detects_each_missing_permission(serve: Serve) -> None:
    """PING and SISMEMBER are optional, and SCRIPT LOAD is not needed once the scripts are loaded."""
    server = serve()
    rules = documented_rights()
    settings = load({"url": url_of(server, "batchq:change-me")}, environ={})
    mismatches = []
    for missing in ["", *(permission[1:] for permission in rules if permission.startswith("+"))]:
        revoked = [f"-{missing}"] if missing else []
        server.client.execute_command("ACL", "SETUSER", "batchq", "reset", *rules, *revoked)
        finding = check_permissions(settings)
        if (finding.level == "ok") != (missing in ("", "ping", "script|load", "sismember")):
            mismatches.append((missing, finding))
        if not missing:
            assert [key for key in server.client.keys("*") if b":mark:" not in key] == []
    assert not mismatches


def test_pool_runs_with_the_documented_acl(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    rules = [f"~{rig.prefix}:*" if rule == "~bq:*" else rule for rule in documented_rights()]
    server.client.execute_command("ACL", "SETUSER", "batchq", *rules)
    rig.enqueue_many("work", [()] * 20)
    rig.enqueue("fails")
    rig.enqueue("work", delay_ms=200)
    pool = rig.start(n=2, BATCHQ_URL=url_of(server, "batchq:change-me"))
    rig.until_counts(done=21, dead=1)
    assert pool.stop() == 0
    assert "NOPERM" not in pool.log()
    assert not pool.lines("store_failed")


@pytest.mark.parametrize(
    ("revoked", "named"), [("-evalsha", "evalsha"), ("-script|load", "script"), ("-rpush", "rpush"), ("-hset", "hset")]
)
def test_error_names_the_missing_command_permission(serve: Serve, revoked: str, named: str) -> None:
    server = serve()
    server.client.execute_command("ACL", "SETUSER", "batchq", *documented_rights(), revoked)
    store = RedisStore(url_of(server, "batchq:change-me"), prefix="bq")
    with pytest.raises(StoreDenied, match=rf"(?i){named}.*docs/redis\.md"):
        store.enqueue("mail", [a_job()])
    store.close()


@pytest.mark.parametrize("permission", ["hincrby", "hset"])
def test_enqueue_denied_by_the_acl_can_be_repeated_with_the_same_key(serve: Serve, permission: str) -> None:
    server = serve()
    job, key = [a_job()], IdempotencyKey("stream", 1)
    server.client.execute_command("ACL", "SETUSER", "batchq", *documented_rights(), f"-{permission}")
    with closing(RedisStore(url_of(server, "batchq:change-me"), prefix="bq")) as store:
        with pytest.raises(StoreDenied):
            store.enqueue("mail", job, key)
        server.client.execute_command("ACL", "SETUSER", "batchq", f"+{permission}")
        assert store.enqueue("mail", job, key).codes == [ResultCode.OK]
        assert store.stats("mail").counts["pending"] == 1


@pytest.mark.parametrize(("permission", "act"), [("time", RedisStore.now_ms), ("ping", RedisStore.ping)])
def test_error_names_a_denied_command_without_arguments(
    serve: Serve, permission: str, act: Callable[[RedisStore], object]
) -> None:
    server = serve()
    server.client.execute_command("ACL", "SETUSER", "batchq", *documented_rights(), f"-{permission}")
    store = RedisStore(url_of(server, "batchq:change-me"), prefix="bq")
    with pytest.raises(StoreDenied, match=rf"(?i){permission}.*docs/redis\.md"):
        act(store)
    store.close()


def test_worker_with_a_missing_permission_claims_no_job(serve: Serve, rig_on: RigOn) -> None:
    """Otherwise an acknowledgement could fail halfway, and leave its job in no state."""
    server, permission = serve(), "zrevrangebyscore"
    rig = rig_on(server)
    rules = [f"~{rig.prefix}:*" if rule == "~bq:*" else rule for rule in documented_rights()]
    server.client.execute_command("ACL", "SETUSER", "batchq", *rules, f"-{permission}")
    job = rig.enqueue("fails")
    pool = rig.start(n=1, ready=False, BATCHQ_URL=url_of(server, "batchq:change-me"))
    rig.until(
        lambda: re.search(rf"worker_failed.*'{permission}'.*docs/redis\.md", pool.log()),
        "the missing permission is logged",
    )
    assert rig.job(job).attempts == 0
    server.client.execute_command("ACL", "SETUSER", "batchq", f"+{permission}")
    # The pool may have given up by now.
    pool.stop()
    rig.start(BATCHQ_URL=url_of(server, "batchq:change-me"))
    rig.until_counts(dead=1, pending=0, delayed=0)


def test_error_names_a_missing_key_permission(serve: Serve) -> None:
    server = serve()
    server.client.execute_command("ACL", "SETUSER", "batchq", *documented_rights())
    store = RedisStore(url_of(server, "batchq:change-me"), prefix="other")
    with pytest.raises(StoreDenied, match=r"(?i)\bkeys?\b"):
        store.enqueue("mail", [a_job()])
    store.close()


def test_pool_with_a_wrong_password_exits_with_code_4(serve: Serve, rig_on: RigOn) -> None:
    server = serve()
    rig = rig_on(server)
    server.client.config_set("requirepass", "right")
    pool = rig.start(n=1, ready=False)
    assert pool.wait() == 4
    assert len(pool.lines("store_denied")) == 1
    assert "password" in pool.lines("store_denied")[0]
    rig.store.close()
    redis.Redis(port=server.port, password="right").config_set("requirepass", "")
