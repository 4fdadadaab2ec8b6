"""Answers Celery's remote control commands from the store, on behalf of the running pools."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from signal import Signals
from typing import Any

from celery import platforms, states
from celery.utils.functional import maybe_list
from celery.worker.control import Panel
from kombu.matcher import match

from batchq.celery import revocations
from batchq.celery.events import NO_SERVER, events_url
from batchq.celery.inspection import Inspection, Pools, Reply, StoredTask, node_name
from batchq.celery.revoked_results import mark_revoked
from batchq.celery.sender import Sender
from batchq.client.celery_tasks import add_revocation
from batchq.core.formats.states import State
from batchq.core.storage.chunks import chunked
from batchq.errors import ConfigError
from batchq.log import ModuleLogger
from batchq.stores import removals
from batchq.system.identity import pid_on

logger = ModuleLogger(__name__)

#: The entry of a pool's details that is true if its master passes signals on to running tasks.
SIGNALS_KEY = "celery_signals"
#: On these, Celery's process leaves the task by an exception. Cancelling the job does the same.
_EXIT_SIGNALS = ("SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR2")

#: Celery's other commands, and what to use instead.
UNSUPPORTED = {
    **dict.fromkeys(("memsample", "memdump", "objgraph"), "`batchq workers` shows each worker's memory."),
    **dict.fromkeys(("rate_limit", "time_limit"), "Change the task, and run `batchq reload`."),
    **dict.fromkeys(("add_consumer", "cancel_consumer"), "Use `batchq pause`, or restart the pool with other queues."),
    **dict.fromkeys(("pool_grow", "pool_shrink", "autoscale"), "Send the master TTIN or TTOU, or use -n MIN:MAX."),
    **dict.fromkeys(("hello", "election"), "Only Celery's workers need it."),
    "report": "Run `celery report` or `batchq check` on the pool's host.",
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
    if not nodes and method in ("revoke", "terminate", "revoke_by_stamped_headers"):
        logger.warning("The revocation is stored and will apply, although no pool is running to reply.")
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

    def enable_events(self, **_: object) -> Reply:
        if events_url(self._sender) is None:
            raise ConfigError(NO_SERVER)
        is_change = revocations.switch_events(self._app, on=True)
        return lambda pools: {"ok": "task events enabled" if is_change else "task events already enabled"}

    def disable_events(self, **_: object) -> Reply:
        is_change = revocations.switch_events(self._app, on=False)
        return lambda pools: {"ok": "task events disabled" if is_change else "task events already disabled"}

    def heartbeat(self, **_: object) -> Reply:
        """Monitors ask for one when they start. The next is due within seconds anyway."""
        return lambda pools: None

    def revoke(self, task_id: str | list[str], terminate: bool = False, signal: Any = None, **_: object) -> Reply:
        ids = dict.fromkeys(str(one) for one in maybe_list(task_id) or ())
        add_revocation(self._app.store, list(ids))
        active = [task for task in self._active if task.id in ids]
        running = {task.id for task in active}
        self._revoke_waiting([one for one in ids if one not in running])
        if not terminate:
            return lambda pools: {"ok": f"tasks {set(ids)} flagged as revoked"}
        self._terminate(active, signal)
        return lambda pools: {"ok": f"terminate: {', '.join(sorted(running)) or 'tasks unknown'}"}

    def _revoke_waiting(self, ids: list[str]) -> None:
        delayed = list(self._delayed(ids))
        retrying = {one for one, state in mark_revoked(self._celery.backend, ids).items() if state == states.RETRY}
        # A retry that became a new job has another job id, so only a scan finds it.
        if retrying := retrying - {task.id for task in delayed}:
            delayed += [task for task in self._tasks(State.DELAYED) if task.id in retrying]
        for queue, job_ids in _by_queue(delayed):
            # A worker then discards the task, sends task_revoked and informs the task's chord.
            self._app.store.expedite(queue, job_ids)

    def terminate(self, task_id: str | list[str], signal: Any = None, **_: object) -> Reply:
        return self.revoke(task_id, terminate=True, signal=signal)

    def revoke_by_stamped_headers(
        self, headers: dict[str, Any] | list[str], terminate: bool = False, signal: Any = None, **_: object
    ) -> Reply:
        given = dict(one.split("=", 1) for one in headers) if isinstance(headers, list) else headers
        stamps = {name: _as_list(values) for name, values in given.items()}
        add_revocation(self._app.store, stamps=stamps)
        if not terminate:
            return lambda pools: {"ok": f"headers {given} flagged as revoked, but not terminated"}
        matched: dict[str, set[Any]] = {}
        terminated = []
        for task in self._active:
            shared = list(_shared_stamps(task.headers.get("stamps") or {}, stamps))
            for name, value in shared:
                matched.setdefault(name, set()).add(str(value))
            if shared:
                terminated.append(task)
        self._terminate(terminated, signal)
        return lambda pools: {"ok": f"headers {matched} revoked" if matched else f"headers {given} were not terminated"}

    def _terminate(self, tasks: list[StoredTask], signal: Any) -> None:
        name = _signal_name(signal or "SIGTERM")
        for task in tasks:
            # The worker cannot record the state if it has to be killed.
            self._celery.backend.mark_as_revoked(task.id, "terminated")
        signals = {}
        if name not in _EXIT_SIGNALS:
            signals = {task.job.id: name for task in tasks if self._is_signalled(task)}
        if signals:
            add_revocation(self._app.store, signals=signals)
        for queue, job_ids in _by_queue(task for task in tasks if task.job.id not in signals):
            removals.cancel(self._app.store, queue, job_ids, by="a Celery revoke")

    def _is_signalled(self, task: StoredTask) -> bool:
        """Return whether the task's master passes signals on. Its report may not list a new worker yet."""
        pools = [(pool, pid) for pool in self._pools if (pid := pid_on(pool["host"], task.job.worker))]
        own = [pool for pool, pid in pools if any(worker["pid"] == pid for worker in pool["workers"])]
        candidates = own or [pool for pool, _ in pools]
        return bool(candidates) and all(pool.get("details", {}).get(SIGNALS_KEY) for pool in candidates)


def _signal_name(signal: Any) -> str:
    try:
        return Signals(platforms.signals.signum(signal)).name
    except AttributeError, TypeError, ValueError:
        raise ConfigError(f"The tasks are revoked but not terminated, because {signal!r:.50} is no signal.") from None


def _by_queue(tasks: Iterable[StoredTask]) -> Iterator[tuple[str, list[str]]]:
    """Yield each queue with its jobs' ids, in portions that fit one store call."""
    ids = defaultdict(list)
    for task in tasks:
        ids[task.job.queue].append(task.job.id)
    return ((queue, chunk) for queue in ids for chunk in chunked(ids[queue], len))


def _shared_stamps(own: dict[str, Any], wanted: dict[str, list[Any]]) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each of a task's own stamps that is wanted."""
    for name, values in wanted.items():
        for value in _as_list(own.get(name, [])):
            if value in values:
                yield name, value


def _as_list(value: object) -> list[Any]:
    return list(value) if isinstance(value, list | tuple) else [value]
