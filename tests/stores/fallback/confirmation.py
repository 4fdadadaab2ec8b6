"""Helpers for tests in which Redis loses forwarded jobs before it syncs them."""

import os
from pathlib import Path

from batchq.core.storage.store import RetentionPeriods
from batchq.spool import drop
from batchq.spool.disk import fs
from batchq.stores.fallback.forward import RedisDrain
from batchq.stores.redis.durability import ForwardConfirm
from batchq.stores.redis.store import RedisStore
from tests.support.servers import Server
from tests.support.spools import Q, a_job

AOF = ("--appendonly", "yes")
#: Redis writes its AOF but does not sync it, so a test controls how long a write stays unconfirmed.
UNSYNCED = (*AOF, "--appendfsync", "no")
SYNCED = ("--appendfsync", "always")


def forwarder_to(server: Server, spool: Path, confirm: ForwardConfirm, hold_s: float = 0.0) -> RedisDrain:
    return RedisDrain(RedisStore(server.url, prefix="c"), spool, RetentionPeriods(), confirm=confirm, hold_s=hold_s)


def spool_jobs(spool: Path, *ids: str) -> list[str]:
    for id in ids:
        drop(spool, [(Q, a_job(id, given=True))])
    return sorted(ids)


def sent_files(spool: Path) -> list[str]:
    return fs.names(str(spool / "inbox" / "sent"))


def cut_power(server: Server, kept: int) -> None:
    """Kill the server, truncate its AOF to `kept` bytes, and restart it with `appendfsync always`."""
    server.kill()
    [log] = Path(server.folder).glob("appendonlydir/*.incr.aof")
    assert log.stat().st_size > kept, "the truncation removes data"
    os.truncate(log, kept)
    server.start(*SYNCED)


def aof_size(server: Server) -> int:
    [log] = Path(server.folder).glob("appendonlydir/*.incr.aof")
    return log.stat().st_size
