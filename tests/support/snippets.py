"""Source code for test apps that makes a pool's behaviour independent of the machine's speed."""

HOUR_MS = 3_600_000


def override(module: str, **constants: object) -> str:
    """Return source code that sets constants of a module. It fails if one of them no longer exists."""
    return f"""
import {module} as _module
assert vars(_module).keys() >= {set(constants)!r}
vars(_module).update({constants!r})
"""


def time_limits_after(kind: str) -> str:
    """Return app source that postpones each attempt's timeout until its handler has called `note(kind)`."""
    return f"""
from batchq.master.tasks.health import LimitWatch as _Limits

_enforce_time = _Limits._enforce_time


def _enforce_after_note(self, child, entry, run):
    with open(os.environ["LEDGER"]) as ledger:
        noted = any(words[:2] + words[3:4] == [{kind!r}, run.id, str(run.token)] for words in map(str.split, ledger))
    if noted or run.number in child.interrupted_at:
        _enforce_time(self, child, entry, run)


_Limits._enforce_time = _enforce_after_note
"""


#: A handler that runs until the test calls `rig.release(name)`.
HELD = """
@app.job(backoff=fixed(0.05))
def held(name="release"):
    note("S")
    hold(name)
    note("E")
"""

#: Every handler counts as short after its first run, so workers claim as many jobs as they can.
ALWAYS_SHORT = override(
    "batchq.worker.prefetch",
    **dict.fromkeys(("TARGET_MS", "SHORT_MS", "SUSTAINED_SHORT_MS"), HOUR_MS),
    **dict.fromkeys(("FIRST_CREDIT", "CREDIT"), 1000),
)

#: In addition, workers keep their prefetched jobs however long one of them runs.
FULL_PREFETCH = ALWAYS_SHORT + override("batchq.worker.sync", OVERRUN_MS=HOUR_MS)

#: The master publishes its status ten times a second.
FAST_STATUS = override("batchq.master.tasks.maintenance", PUBLISH_S=0.1)

#: With NO_POLLING_FLAGS, an idle pool checks its store once an hour. A job starts only if its notification arrives.
NO_POLLING = (
    override("batchq.master.master", TICK_S=3600)
    + override("batchq.master.tasks.commands", REQUEST_POLL_S=3600)
    + override("batchq.stores.redis.waiting", WAIT_S=3600)
    + """
import dataclasses
from batchq.spool import SpoolStore
from batchq.stores.redis.store import RedisStore
for _store in (SpoolStore, RedisStore):
    _store.traits = dataclasses.replace(_store.traits, idle_wait_s=3600)
"""
)
NO_POLLING_FLAGS = ("--sweep", "1h", "--lease", "3h", "--watchdog", "0")


#: Pools on Redis use a clock that the test can advance.
SERVERS_CLOCK = """
from functools import partialmethod
from batchq.stores.redis.store import RedisStore

RedisStore.__init__ = partialmethod(RedisStore.__init__, clock_offset=True)
"""
