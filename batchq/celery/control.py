"""Answers Celery's remote control commands from the store, on behalf of the running pools."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from celery import states
from celery.utils.functional import maybe_list
from celery.worker.control import Panel
from kombu.matcher import match

from batchq.celery import revocations
from batchq.celery.inspection import Inspection, Pools, Reply, StoredTask, node_name
from batchq.celery.sender import Sender
from batchq.core.states import State
from batchq.errors import ConfigError
from batchq.stores import removals

_NOT_STARTED = (states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED)

#: Celery's other commands, and what to use instead.
UNSUPPORTED = {
    **dict.fromkeys(("conf", "report"), "Run `celery report` or `batchq check` on the pool's host."),
    **dict.fromkeys(("memsample", "memdump", "objgraph"), "`batchq workers` shows each worker's memory."),
    **dict.fromkeys(("rate_limit", "time_limit"), "Change the task, and run `batchq reload`."),
    **dict.fromkeys(("add_consumer", "cancel_consumer"), "Use `batchq pause`, or restart the pool with other queues."),
    **dict.fromkeys(("pool_grow", "pool_shrink", "autoscale"), "Send the master TTIN or TTOU, or use -n MIN:MAX."),
    **dict.fromkeys(("enable_events", "disable_events", "heartbeat"), "Events are not sent. Use `batchq dashboard`."),
    **dict.fromkeys(("hello", "election"), "Only Celery's workers need it."),
    "pool_restart": "Use `batchq reload`.",
    "shutdown": "Use `batchq stop`.",
}


def run(sender: Sender, command: Mapping[str, Any]) -> list[dict[str, object]]:
    """Run a command, and return one reply for each addressed host that has a pool."""
    method = next((name for name, meta in Panel.meta.items() if meta.alias == command["method"]), command["method"])
    if method.startswith("_") or not hasattr(Commands, method):
        remedy = UNSUPPORTED.get(method, "Celery's worker does not run.")
        raise ConfigError(f"batchq does not support Celery's control command {method}. {remedy}")
    commands = Commands(sender)
    reply = getattr(commands, method)(**command["arguments"])
    if "reply_to" not in command:
        return []
    nodes: dict[str, Pools] = {}
    for pool in commands._pools:
        nodes.setdefault(node_name(pool["host"]), []).append(pool)
    return [{name: reply(pools)} for name, pools in nodes.items() if _is_addressed(name, command)]


def _is_addressed(node: str, command: Mapping[str, Any]) -> bool:
    if command.get("destination"):
        return node in command["destination"]
    return not (command.get("pattern") and command.get("matcher")) or match(
        node, command["pattern"], command["matcher"]
    )


def purge(sender: Sender, queue: str) -> int:
    """Delete a queue's pending Celery tasks, and leave its other jobs."""
    ids = [task.job.id for task in Commands(sender)._tasks(State.PENDING, queue)]
    return removals.purge(sender.app.store, queue, State.PENDING, ids) if ids else 0


class Commands(Inspection):
    """Each public method is the Celery command of the same name."""

    def revoke(self, task_id: str | list[str], terminate: bool = False, **_: object) -> Reply:
        ids = [str(one) for one in maybe_list(task_id) or ()]
        revocations.add(self._app, ids)
        active = [task for task in self._tasks(State.ACTIVE) if task.id in ids]
        running = {task.id for task in active}
        self._revoke_waiting([one for one in ids if one not in running])
        if not terminate:
            return lambda pools: {"ok": f"tasks {set(ids)} flagged as revoked"}
        for task in active:
            self._terminate(task)
        return lambda pools: {"ok": f"terminate: {', '.join(sorted(running)) or 'tasks unknown'}"}

    def _revoke_waiting(self, ids: list[str]) -> None:
        backend, retrying = self._celery.backend, set()
        delayed = list(self._delayed(ids))
        for one in ids:
            # Without a result backend, there is no state to read.
            with suppress(NotImplementedError):
                if (state := backend.get_state(one)) in _NOT_STARTED:
                    backend.mark_as_revoked(one, "revoked")
                if state == states.RETRY:
                    retrying.add(one)
        # A retry that became a new job has another job id, so only a scan finds it.
        if retrying := retrying - {task.id for task in delayed}:
            delayed += [task for task in self._tasks(State.DELAYED) if task.id in retrying]
        for task in delayed:
            # A worker then discards the task, sends task_revoked and informs the task's chord.
            self._app.store.expedite(task.job.queue, [task.job.id])

    def terminate(self, task_id: str | list[str], **_: object) -> Reply:
        return self.revoke(task_id, terminate=True)

    def revoke_by_stamped_headers(
        self, headers: dict[str, Any] | list[str], terminate: bool = False, **_: object
    ) -> Reply:
        given = dict(one.split("=", 1) for one in headers) if isinstance(headers, list) else headers
        stamps = {name: _as_list(values) for name, values in given.items()}
        revocations.add(self._app, stamps=stamps)
        if not terminate:
            return lambda pools: {"ok": f"headers {given} flagged as revoked, but not terminated"}
        matched: dict[str, set[Any]] = {}
        for task in list(self._tasks(State.ACTIVE)):
            own = task.headers.get("stamps") or {}
            shared = [
                (name, value) for name in stamps for value in _as_list(own.get(name, [])) if value in stamps[name]
            ]
            for name, value in shared:
                matched.setdefault(name, set()).add(str(value))
            if shared:
                self._terminate(task)
        return lambda pools: {"ok": f"headers {matched} revoked" if matched else f"headers {given} were not terminated"}

    def _terminate(self, task: StoredTask) -> None:
        # The worker cannot record the state if it has to be killed.
        self._celery.backend.mark_as_revoked(task.id, "terminated")
        removals.cancel(self._app.store, task.job.queue, [task.job.id], by="a Celery revoke")


def _as_list(value: object) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]
