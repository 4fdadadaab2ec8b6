"""Builds the replies to Celery's `inspect` commands from the jobs and the pools' reports in the store."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import cached_property
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from celery import Task
from celery.utils.functional import maybe_list
from celery.worker import control

from batchq.celery import revocations
from batchq.celery.checkpoint import TaskCheckpoint
from batchq.celery.messages import METADATA_KEY, Record, envelope_of, handler_name, queue_name, record_of
from batchq.celery.sender import Sender
from batchq.core.formats.states import State
from batchq.core.storage.chunks import chunked
from batchq.errors import ConfigError
from batchq.job import ID, Job
from batchq.system.identity import pid_on

#: The status of each pool on one host.
Pools = list[dict[str, Any]]
#: A command does its work once, and returns a function that gives each host's reply.
Reply = Callable[[Pools], object]

#: The entry of a pool's details that maps the name of each task to its `describe_task`.
TASKS_KEY = "celery_tasks"
#: Celery reports the priority of its timer's entry, which is the same for every task.
_TIMER_PRIORITY = 6


def node_name(host: str) -> str:
    return f"celery@{host}"


def describe_task(task: Task) -> dict[str, str]:
    """Return the attributes that a caller needs, which may not have the task itself."""
    values = {name: getattr(task, name, None) for name in control.DEFAULT_TASK_INFO_ITEMS}
    values["acks_late"] = task.acks_late or None
    return {name: str(value) for name, value in values.items() if value is not None}


class StoredTask(NamedTuple):
    """A job that runs a Celery task. The job's id need not be the task's."""

    job: Job
    record: Record
    headers: dict[str, Any]
    properties: dict[str, Any]

    @property
    def id(self) -> str:
        return str(self.headers["id"])


class Inspection:
    """Each public method is the Celery command of the same name."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._celery = sender.celery
        self._app = sender.app

    # -- pools

    def ping(self, **_: object) -> Reply:
        return lambda pools: {"ok": "pong"}

    def clock(self, **_: object) -> Reply:
        """Answer Celery's `clock` command with the uptime. Celery's logical clock advances about once a second."""
        return lambda pools: {"clock": self._uptime(pools) + 1}

    def conf(self, with_defaults: bool = False, **_: object) -> Reply:
        return lambda pools: control.conf(SimpleNamespace(app=self._celery), with_defaults)

    def stats(self, **_: object) -> Reply:
        return self._stats

    def _stats(self, pools: Pools) -> object:
        conf, uptime = self._celery.conf, self._uptime(pools)
        total: Counter[str] = Counter()
        for pool in pools:
            attempts = _details(pool).get("attempts", {})
            total += Counter({name: attempts.get(handler_name(name), 0) for name in _tasks_of([pool])})
        concurrency = sum(pool["processes"] * pool["concurrency"] for pool in pools)
        return {
            "total": dict(total),
            "pid": pools[0]["pid"],
            "clock": str(uptime + 1),
            "uptime": uptime,
            "pool": {
                "implementation": "batchq",
                "max-concurrency": concurrency,
                "processes": [worker["pid"] for pool in pools for worker in pool["workers"]],
                "max-tasks-per-child": conf.worker_max_tasks_per_child or "N/A",
                "put-guarded-by-semaphore": False,
                "timeouts": [conf.task_soft_time_limit or 0, conf.task_time_limit or 0],
                "writes": "N/A",
            },
            "broker": self._broker(),
            "prefetch_count": concurrency,
            "rusage": _details(pools[0]).get("rusage", "N/A"),
        }

    def _broker(self) -> dict[str, Any]:
        """Describe the store. kombu's own hostname is a whole URL, with its password."""
        url = urlsplit(self._app.settings.store_url)
        info = dict(self._celery.connection_for_read().info())
        info |= {"transport": "batchq", "ssl": url.scheme == "rediss", "alternates": [], "transport_options": {}}
        del info["password"]
        host, _, port = url.netloc.rpartition("@")[2].split(",")[0].rpartition(":")
        address = {"hostname": host, "port": int(port)} if port.isdigit() else {"hostname": url.hostname, "port": None}
        return info | address | {"userid": url.username or None, "virtual_host": url.path.removeprefix("/")}

    def _uptime(self, pools: Pools) -> int:
        since_ms: int = min(pool["since_ms"] for pool in pools)
        now_ms: int = max(self._app.store.now_ms(), *(pool["at_ms"] for pool in pools))
        return round((now_ms - since_ms) / 1000)

    def active_queues(self, **_: object) -> Reply:
        queues = self._celery.amqp.queues
        known = {queue_name(name): queue for name, queue in queues.items()}
        return lambda pools: [
            (known.get(name) or queues.new_missing(name)).as_dict(recurse=True)
            for name in sorted({name for pool in pools for name in pool["queues"]})
        ]

    def registered(self, taskinfoitems: Sequence[str] | None = None, builtins: bool = False, **_: object) -> Reply:
        def reply(pools: Pools) -> object:
            tasks: dict[str, object] = {
                name: SimpleNamespace(name=name, **values) for name, values in _tasks_of(pools).items()
            }
            if not {*(taskinfoitems or ())} <= {"name", *control.DEFAULT_TASK_INFO_ITEMS}:
                tasks = self._own_tasks(tasks)
            return control.registered(SimpleNamespace(app=SimpleNamespace(tasks=tasks)), taskinfoitems, builtins)

        return reply

    def _own_tasks(self, names: Iterable[str]) -> dict[str, object]:
        """Return the caller's tasks with these names."""
        self._celery.loader.import_default_modules()
        tasks = self._celery.tasks
        if missing := sorted(set(names) - tasks.keys()):
            raise ConfigError(f"These attributes are read from the caller's app, which has no task {missing[0]}.")
        return {name: tasks[name] for name in names}

    # -- tasks

    def active(self, safe: bool | None = False, **_: object) -> Reply:
        return lambda pools: [info for state, info in self._held(pools, safe) if state == "active"]

    def reserved(self, **_: object) -> Reply:
        return lambda pools: [info for state, info in self._held(pools) if state == "reserved"]

    def scheduled(self, **_: object) -> Reply:
        """Delayed tasks belong to no host, so the first one to reply lists them all."""
        tasks = self._tasks(State.DELAYED)
        return lambda pools: [
            {"eta": _eta(task), "priority": _TIMER_PRIORITY, "request": _info(task, pools[0]["host"])} for task in tasks
        ]

    def query_task(self, ids: str | list[str], **_: object) -> Reply:
        wanted = [str(one) for one in maybe_list(ids) or ()]
        delayed = self._delayed(wanted)
        return lambda pools: {
            **{task.id: ["scheduled", _info(task, pools[0]["host"])] for task in delayed},
            **{info["id"]: [state, info] for state, info in self._held(pools) if info["id"] in wanted},
        }

    def revoked(self, **_: object) -> Reply:
        ids = revocations.revoked_ids(self._app)
        return lambda pools: ids

    def _held(self, pools: Pools, safe: bool | None = False) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield the state and description of each task that a host's workers have claimed.

        A pool's report can be seconds old, so it may not list a new worker or a new task yet.
        """
        host, described = pools[0]["host"], _tasks_of(pools)
        started = {job_id: ms for pool in pools for job_id, ms in _details(pool).get("started_ms", {}).items()}
        pool_of = {worker["pid"]: pool for pool in pools for worker in pool["workers"]}
        running: Counter[int] = Counter()
        for task in sorted(self._active, key=lambda task: (task.job.id not in started, task.job.since_ms)):
            if (pid := pid_on(host, task.job.worker)) is None:
                continue
            info, pool = _info(task, host, safe), pool_of.get(pid) or max(pools, key=lambda one: one["concurrency"])
            running[pid] += 1
            if running[pid] > pool["concurrency"]:
                yield "reserved", info
                continue
            started_ms = max(started.get(task.job.id) or pool["at_ms"], task.job.since_ms)
            is_late = "acks_late" in described.get(info["type"], ())
            yield "active", info | {"time_start": started_ms / 1000, "acknowledged": not is_late, "worker_pid": pid}

    # -- reading the store

    @cached_property
    def _pools(self) -> Pools:
        return self._app.store.masters()

    @cached_property
    def _active(self) -> list[StoredTask]:
        return list(self._tasks(State.ACTIVE))

    @cached_property
    def _task_names(self) -> dict[str, str]:
        """Task names by handler name."""
        return {handler_name(name): name for name in (*self._celery.tasks, *_tasks_of(self._pools))}

    def _tasks(self, state: State, queue: str | None = None) -> Iterator[StoredTask]:
        return filter(None, map(self._task_of, self._app.jobs(state=state, queue=queue)))

    def _delayed(self, ids: Iterable[str]) -> Iterator[StoredTask]:
        """Yield the delayed tasks whose jobs have these ids."""
        store, chunks = self._app.store, list(chunked(filter(ID.fullmatch, ids), len))
        for queue in store.queues():
            for chunk in chunks:
                yield from filter(None, map(self._task_of, store.monitor().read(queue, chunk, State.DELAYED)))

    def _task_of(self, job: Job) -> StoredTask | None:
        if METADATA_KEY not in job.metadata and job.job not in self._task_names:
            return None
        # A retry keeps the changed parts of its message in the checkpoint.
        record = record_of(job.args, job.kwargs, job.metadata) | TaskCheckpoint.of(job).changes
        if "envelope" in record:
            return StoredTask(job, record, *envelope_of(record))
        # A schedule or batchq's own API enqueued it.
        headers = {"id": job.id, "task": self._task_names[job.job]}
        headers |= {"argsrepr": repr(tuple(job.args)), "kwargsrepr": repr(job.kwargs)}
        return StoredTask(job, record, headers, {"delivery_info": {"exchange": "", "routing_key": job.queue}})


def _details(pool: dict[str, Any]) -> dict[str, Any]:
    details: dict[str, Any] = pool.get("details", {})
    return details


def _tasks_of(pools: Pools) -> dict[str, dict[str, str]]:
    return {name: values for pool in pools for name, values in _details(pool).get(TASKS_KEY, {}).items()}


def _eta(task: StoredTask) -> str:
    """Return a task's `eta`, or else the time at which its job is due.

    A task that waits for a limit has no `eta` of its own.
    """
    due = datetime.fromtimestamp(task.job.since_ms / 1000, UTC).isoformat()
    return str(task.headers.get("eta") or due)


def _info(task: StoredTask, host: str, safe: bool | None = False) -> dict[str, Any]:
    """Describe a task that has not started, with the keys of Celery's `Request.info`."""
    job, record, headers, properties = task
    is_text = safe or "body" in record
    return {
        "id": task.id,
        "name": headers.get("shadow") or headers["task"],
        "args": headers.get("argsrepr") if is_text else record["args"],
        "kwargs": headers.get("kwargsrepr") if is_text else record["kwargs"],
        "type": headers["task"],
        "hostname": node_name(host),
        "time_start": None,
        "acknowledged": False,
        "delivery_info": {
            "exchange": properties["delivery_info"].get("exchange"),
            "routing_key": properties["delivery_info"].get("routing_key"),
            "priority": properties.get("priority") or 0,
            "redelivered": bool(job.lost or job.crashes),
        },
        "worker_pid": None,
    }
