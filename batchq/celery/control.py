"""Answers Celery's remote control commands from the store, on behalf of the running pools."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from celery import states
from celery.utils.functional import maybe_list
from kombu.matcher import match

from batchq.app import App
from batchq.celery import revocations
from batchq.celery.messages import METADATA_KEY, envelope_of, record_of
from batchq.celery.sender import Sender
from batchq.core.states import State
from batchq.errors import ConfigError
from batchq.job import ID, Job
from batchq.system.identity import pid_on

#: The status of each pool on one host.
Pools = list[dict[str, Any]]
#: A command does its work once, and returns a function that gives each host's reply.
Reply = Callable[[Pools], object]

_NOT_STARTED = (states.PENDING, states.RECEIVED, states.RETRY, states.REJECTED)


def node_name(host: str) -> str:
    return f"celery@{host}"


def run(sender: Sender, command: Mapping[str, Any]) -> list[dict[str, object]]:
    """Run a command, and return one reply for each addressed host that has a pool."""
    method = command["method"]
    if method.startswith("_") or not hasattr(Commands, method):
        raise ConfigError(f"batchq does not support Celery's control command {method}.")
    reply = getattr(Commands(sender), method)(**command["arguments"])
    if "reply_to" not in command:
        return []
    nodes: dict[str, Pools] = {}
    for pool in sender.app.store.masters():
        nodes.setdefault(node_name(pool["host"]), []).append(pool)
    return [{name: reply(pools)} for name, pools in nodes.items() if _is_addressed(name, command)]


def _is_addressed(node: str, command: Mapping[str, Any]) -> bool:
    if command.get("destination"):
        return node in command["destination"]
    return not (command.get("pattern") and command.get("matcher")) or match(
        node, command["pattern"], command["matcher"]
    )


def purge(app: App, queue: str) -> int:
    """Delete a queue's pending Celery tasks, and leave its other jobs."""
    ids = [job.id for job in app.jobs(state="pending", queue=queue) if METADATA_KEY in job.metadata]
    return app.store.purge(queue, State.PENDING, ids) if ids else 0


class Commands:
    """Each public method is the Celery command of the same name."""

    def __init__(self, sender: Sender) -> None:
        self._celery = sender.celery
        self._app = sender.app

    def ping(self, **_: object) -> Reply:
        return lambda pools: {"ok": "pong"}

    def stats(self, **_: object) -> Reply:
        def reply(pools: Pools) -> object:
            pids = [worker["pid"] for worker in _workers(pools)]
            return {"pid": pools[0]["pid"], "pool": {"max-concurrency": len(pids), "processes": pids}}

        return reply

    def active_queues(self, **_: object) -> Reply:
        return lambda pools: [{"name": name} for name in sorted({name for pool in pools for name in pool["queues"]})]

    def registered(self, **_: object) -> Reply:
        self._celery.loader.import_default_modules()
        return lambda pools: sorted(name for name in self._celery.tasks if not name.startswith("celery."))

    def active(self, safe: bool | None = False, **_: object) -> Reply:
        tasks = list(self._tasks(State.ACTIVE))

        def reply(pools: Pools) -> object:
            # A pool's report can be seconds old, so it may not list a new worker yet.
            host = pools[0]["host"]
            return [
                _describe(job, headers, {"host": host, "pid": pid}, safe)
                for job, headers in tasks
                if (pid := pid_on(host, job.worker))
            ]

        return reply

    def reserved(self, **_: object) -> Reply:
        return lambda pools: []

    def scheduled(self, **_: object) -> Reply:
        """Delayed tasks belong to no host, so the first one to reply lists them all."""
        tasks = self._tasks(State.DELAYED)
        return lambda pools: [
            {"eta": _iso(job.since_ms), "priority": job.priority, "request": _describe(job, headers, None, False)}
            for job, headers in tasks
        ]

    def revoked(self, **_: object) -> Reply:
        ids = revocations.revoked_ids(self._app)
        return lambda pools: ids

    def revoke(self, task_id: str | list[str], terminate: bool = False, **_: object) -> Reply:
        ids = [str(one) for one in maybe_list(task_id) or ()]
        revocations.add(self._app, ids)
        backend = self._celery.backend
        for one in ids:
            job = self._app.get(one) if ID.fullmatch(one) else None
            if job is not None and job.state is State.ACTIVE:
                if terminate:
                    self._terminate(job, one)
                continue
            # Without a result backend, there is no state to read.
            with suppress(NotImplementedError):
                if backend.get_state(one) in _NOT_STARTED:
                    backend.mark_as_revoked(one, "revoked")
            if job is not None and job.state is State.DELAYED:
                # A worker then discards the task, sends task_revoked and informs the task's chord.
                self._app.store.expedite(job.queue, [job.id])
        return lambda pools: {"ok": f"tasks {set(ids)} flagged as revoked"}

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
        for job, found in list(self._tasks(State.ACTIVE)):
            own = found.get("stamps") or {}
            if any(value in stamps[name] for name in stamps.keys() & own.keys() for value in _as_list(own[name])):
                self._terminate(job, found["id"])
        return lambda pools: {"ok": f"headers {given} revoked"}

    def _terminate(self, job: Job, task_id: str) -> None:
        # The worker cannot record the state if it has to be killed.
        self._celery.backend.mark_as_revoked(task_id, "terminated")
        self._app.cancel(job.id, queue=job.queue)

    def _tasks(self, state: State) -> Iterator[tuple[Job, dict[str, Any]]]:
        """Yield the jobs that Celery sent, with their headers."""
        for job in self._app.jobs(state=state):
            if METADATA_KEY in job.metadata:
                yield job, envelope_of(record_of(job.args, job.kwargs, job.metadata))[0]


def _workers(pools: Pools) -> list[dict[str, Any]]:
    return [worker for pool in pools for worker in pool["workers"]]


def _as_list(value: object) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _iso(time_ms: int) -> str:
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat()


def _describe(job: Job, headers: Mapping[str, Any], worker: Mapping[str, Any] | None, safe: bool | None) -> object:
    is_text = safe or "body" in job.metadata[METADATA_KEY]
    return {
        "id": headers["id"],
        "name": headers.get("shadow") or headers["task"],
        "type": headers["task"],
        "args": headers.get("argsrepr") if is_text else list(job.args),
        "kwargs": headers.get("kwargsrepr") if is_text else job.kwargs,
        "hostname": worker and node_name(worker["host"]),
        "worker_pid": worker and worker["pid"],
        "delivery_info": {"exchange": "", "routing_key": job.queue},
    }
