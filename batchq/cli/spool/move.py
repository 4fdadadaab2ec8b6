"""`batchq spool forward --database`: waiting work moves to Redis, and the past stays in the spool.

Each step first writes to Redis and then changes the spool, so the command can be killed and repeated at any point.
spool/FORMAT.md states the treatment of every table.
"""

import shlex
from collections.abc import Iterator
from contextlib import closing

from batchq.cli.exits import say
from batchq.core.storage.store import RetentionPeriods, Store
from batchq.core.util.json import orjson
from batchq.errors import SpoolError
from batchq.features.imports.stored.state import import_id
from batchq.features.schedules.stored import transfer, transfer_declared
from batchq.features.workflows.forwarder import deliver_before_move, workflows_with_added_steps
from batchq.features.workflows.queries import WorkflowStats, list_workflows
from batchq.spool import SpoolStore
from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout
from batchq.stores.fallback.batch_migration import PROGRESS_TTL_MS, in_transit
from batchq.stores.fallback.migration import check_not_served, migrate, remaining
from batchq.stores.redis.store import RedisStore

#: The spool's list of the queues that were paused before the first move, until a move has named them.
_PAUSED_KEY = "move:paused"
#: The most names in one message.
_MAX_NAMES = 20


def move_database(path: str, store: RedisStore, retention: RetentionPeriods) -> int:
    """Move a spool's waiting work, say what stays, and return the number of moved jobs. Raises SpoolError."""
    if not fs.size_of(Layout(path).db):
        raise SpoolError(f"spool: {path}: no database found; remove --database, or check --spool")
    with closing(SpoolStore(path, retention=retention)) as spool:
        check_not_served(spool)
        workflows = [flow for flow in list_workflows(spool) if flow.state not in ("completed", "cancelled")]
        _refuse_to_cut_short(spool, workflows)
        _warn_of_newer_jobs(spool, store)
        paused = _paused_before_move(spool)
        deliver_before_move(spool, store)
        for queue in spool.queues():
            spool.pause(queue)
            _move_circuits(spool, store, queue)
            _copy_imports(spool, store, queue, retention)
        moved = sum(migrate(spool, store, retention))
        say(f"batchq: {moved} jobs were moved from the database in {path}; its queues are paused")
        _move_schedules(spool, store)
        for text in (*_describe_unfinished(spool, workflows), *_describe_past(spool)):
            say(f"batchq: {text}")
        _warn_of_pauses(spool, store, paused)
    return moved


def _url_option(spool: SpoolStore) -> str:
    return "--url " + shlex.quote(f"spool:{spool.path}")


def _join(names: list[str]) -> str:
    more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    return ", ".join(names[:_MAX_NAMES]) + more


def _refuse_to_cut_short(spool: SpoolStore, workflows: list[WorkflowStats]) -> None:
    growing = workflows_with_added_steps(spool)
    unfinished = [flow for flow in workflows if not flow.finished]

    def has_later_jobs(flow: WorkflowStats) -> bool:
        return bool(flow.counts.get("waiting")) or flow.id in growing

    if ids := [flow.id for flow in unfinished if has_later_jobs(flow)]:
        raise SpoolError(
            f"spool: {spool.path}: nothing was moved, because the later jobs of these workflows would never run: "
            f"{_join(ids)}; let a pool finish them on the spool, or cancel each, as in "
            f"`batchq workflow {ids[0]} --cancel {_url_option(spool)}`"
        )


def _has_waiting_jobs(store: Store, queue: str) -> bool:
    counts = store.stats(queue).counts
    return bool(counts["pending"] + counts["delayed"])


def _warn_of_newer_jobs(spool: SpoolStore, store: RedisStore) -> None:
    to_move = (name for name in spool.queues() if _has_waiting_jobs(spool, name))
    if queues := [name for name in to_move if _has_waiting_jobs(store, name)]:
        say(
            f"batchq: Redis already has jobs in {_join(queues)}; any that producers sent there overtake the moved "
            "jobs, even in a sequence, and a unique job that is in both stores runs twice"
        )


def _paused_before_move(spool: SpoolStore) -> list[str]:
    """Return the queues that the user had paused, and save that list.

    A move pauses every queue, so a repeated one could not tell them apart.
    """
    if saved := spool.expiring_value(_PAUSED_KEY):
        return list(orjson.loads(saved))
    paused = [name for name in spool.queues() if spool.stats(name).paused]
    spool.save_expiring_value(_PAUSED_KEY, orjson.dumps(paused), PROGRESS_TTL_MS)
    return paused


def _warn_of_pauses(spool: SpoolStore, store: RedisStore, paused: list[str]) -> None:
    """Warn of queues that were paused in the spool, but are not in Redis.

    A pause does not move, because the user may have paused the queue only for the move.
    """
    if queues := [name for name in paused if not store.stats(name).paused]:
        say(
            f"batchq: warning: these queues were already paused in the spool, but are not paused in Redis: "
            f"{', '.join(queues)}; to hold their jobs, run `batchq pause QUEUE` before you start the pools"
        )
    spool.save_expiring_value(_PAUSED_KEY, b"[]", PROGRESS_TTL_MS)


def _move_circuits(spool: SpoolStore, store: RedisStore, queue: str) -> None:
    """Move a queue's open circuits from the spool to Redis.

    Closing a circuit here makes its jobs ready, so that in Redis they wait for the circuit and not for a time.
    """
    open_until = {state.name: state.until_ms for state in store.gates(queue, closed=False)}
    for state in spool.gates(queue, closed=False):
        for_ms = state.until_ms - spool.now_ms()
        if for_ms <= 0:
            continue
        if open_until.get(state.name, 0) < store.estimate_now_ms(queue) + for_ms:
            store.trip(queue, state.name, for_ms)
        spool.mend(queue, state.name)


def _copy_imports(spool: SpoolStore, store: RedisStore, queue: str, retention: RetentionPeriods) -> None:
    """Copy the records of the imports whose batches will move, and the idempotency keys that let them continue."""
    ids = {batch.id for batch, _ in spool.leaving_batches(queue) if store.batch(queue, batch.id) is None}
    for batch_id in ids:
        page = 0
        while data := spool.import_page(queue, batch_id, page):
            store.save_import(queue, batch_id, page, data)
            page += 1
    for key, used_ms in spool.import_keys(queue):
        ttl_ms = used_ms + retention.idempotency_ttl_ms - spool.now_ms()
        if import_id(key.stream_id) in ids and ttl_ms > 0:
            store.adopt_key(queue, key, ttl_ms)


def _move_schedules(spool: SpoolStore, store: RedisStore) -> None:
    if paused := transfer_declared(spool, store):
        say(f"batchq: these schedules were paused, and stay paused in Redis: {_join(paused)}")
    moved, left = transfer(spool, store)
    if moved:
        say(f"batchq: {moved} stored schedules were moved")
    if left:
        say(
            f"batchq: {left} stored schedules stay in the spool, because they are damaged or Redis has their "
            f"names; `batchq schedules {_url_option(spool)}` shows them"
        )


def _describe_unfinished(spool: SpoolStore, workflows: list[WorkflowStats]) -> Iterator[str]:
    stats = [spool.stats(queue) for queue in spool.queues()]
    active, _ = remaining(spool)
    if active:
        yield f"{active} jobs are still held by the spool's workers; forward again when they finish"
    if blocked := sum(one.blocked for one in stats):
        yield f"{blocked} jobs wait for a running or dead job of their sequence; resolve it and forward again"
    if blocked or any(one.halted for one in stats):
        yield "warning: in Redis, the new jobs of a halted or waiting sequence overtake those in the spool"
    if batches := sorted(one for queue in spool.queues() for one in in_transit(spool, queue)):
        yield (
            "these batches and imports had not been closed, or still have jobs in the spool, so the move did not close "
            f"them in Redis: {_join(batches)}"
        )
    if workflows:
        yield (
            "warning: these running or failed workflows stay in the spool, so Redis cannot resume them or run the "
            f"steps that their jobs add: {_join([flow.id for flow in workflows])}"
        )
    if calls := sum(one.dead_calls for one in stats):
        yield f"warning: on_dead has not been called for {calls} of the dead jobs, and Redis will not call it"


def _describe_past(spool: SpoolStore) -> Iterator[str]:
    for state in ("dead", "completed"):
        if count := sum(spool.stats(queue).counts[state] for queue in spool.queues()):
            command = f"batchq jobs --state {state} {_url_option(spool)}"
            yield f"{count} {state} jobs remain in the spool; `{command}` shows them"
    yield (
        "Redis does not know what has already run, so a job id, a workflow's key or an imported file that is sent "
        "again can run again, also with --only-changed, and each rate starts unused"
    )
