"""`app.pool()`: a master and its workers, forked from a script, a notebook or a test for the length of a block.

The master has a session of its own, so Ctrl-C reaches only the caller, which then stops it.
"""

from __future__ import annotations

import atexit
import contextvars
import os
import shutil
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import NoReturn

from batchq import context, log
from batchq.core import config
from batchq.core.batch import map_id_prefix
from batchq.core.clock import monotonic
from batchq.core.definitions import is_importable
from batchq.errors import BatchqError, ConfigError, PoolFailed, StoreError
from batchq.features.tasks import FeatureDescription
from batchq.integrations.numeric import ThreadLimit
from batchq.master import fork_safety
from batchq.master.application import prepare
from batchq.master.caller import FINISH, READY, SUCCEEDED, Caller
from batchq.master.exiting import ChildExit
from batchq.master.hooks import around_pool
from batchq.master.lifecycle import CANT_START, DONE, FAILED, NO_STORE
from batchq.master.master import LAST_REAP_S, Master
from batchq.master.pool import death_of, signal_one
from batchq.master.signals import blocked, unblock
from batchq.master.temporary_spool import temporary_store
from batchq.stores import failure_log
from batchq.stores.maintenance import discard_batch
from batchq.system import inherited_files
from batchq.worker.app_interface import PoolApp

POLL_S = 0.005
#: A master that has not stopped this long after it was told to stop at once is killed.
STOP_S = 2 * LAST_REAP_S

#: Stands for the exit code of a failed master that something else has reaped.
_UNKNOWN = 256

#: The context variables of OpenTelemetry and Sentry. A job continues only the trace in which it was enqueued.
_TRACE_VARIABLES = ("current_context", "current_scope", "isolation_scope")

_REASONS = {
    CANT_START: "its workers cannot start",
    NO_STORE: "the store is unavailable",
    _UNKNOWN: "its master has failed or was killed",
}


def _reap(pid: int) -> None:
    with suppress(ChildProcessError):
        os.waitpid(pid, 0)


def _context_for_jobs() -> contextvars.Context:
    """Copy the caller's context variables, except for its open batch, its trace and the like."""
    copy = contextvars.Context()
    for variable, value in contextvars.copy_context().items():
        if not variable.name.startswith("batchq.") and variable.name not in _TRACE_VARIABLES:
            copy.run(variable.set, value)
    return copy


class LocalPool:
    """Runs workers during a `with` or `async with` block. See `App.pool`."""

    def __init__(self, app: PoolApp, settings: Mapping[str, object], *, isolated: bool | None, wait: bool) -> None:
        config.check_code(settings)
        if chosen := sorted({"url", "spool", "prefix", "preload", "eager", "blobs"} & set(settings)):
            raise ConfigError(f"app.pool does not take {chosen[0]}, because the program and its pool must agree on it.")
        self._app = app
        self._settings = settings
        self._isolated = isolated
        self._waits = wait
        #: The master's process id. It is 0 outside the block.
        self.pid = 0
        self._exit_code: int | None = None

    def __enter__(self) -> LocalPool:
        with ExitStack() as self._stack:
            self._start()
            for pause_s in self._until_ready():
                time.sleep(pause_s)
            self._stack = self._stack.pop_all()
        return self

    async def __aenter__(self) -> LocalPool:
        import asyncio

        with ExitStack() as self._stack:
            self._start()
            for pause_s in self._until_ready():
                await asyncio.sleep(pause_s)
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        if os.getpid() == self._caller_pid:
            with self._stack:
                for pause_s in self._until_finished() if kind is None else ():
                    time.sleep(pause_s)

    async def __aexit__(self, kind: type[BaseException] | None, *rest: object) -> None:
        import asyncio

        if os.getpid() == self._caller_pid:
            with self._stack:
                for pause_s in self._until_finished() if kind is None else ():
                    await asyncio.sleep(pause_s)

    # -- in the caller

    def _discard_spool_at_end(self) -> None:
        """Delete the temporary spool with the block, even if it has unfinished jobs."""
        assert self._temporary is not None
        self._temporary.is_disposable = True
        # If a generator keeps the block open until the program exits, the pool must stop before its spool is deleted.
        atexit.register(self._stop_at_exit)
        self._stack.callback(atexit.unregister, self._stop_at_exit)

    def _stop_at_exit(self) -> None:
        if os.getpid() == self._caller_pid:
            self._stop()

    def _start(self) -> None:
        producer = self._app.producer
        if context.job_here() is not None:
            raise ConfigError("app.pool cannot be used in a job. Map over a queue that another pool serves.")
        if producer.harness is not None:
            raise ConfigError("app.pool needs a real store. Use it outside app.testing(), and without eager mode.")
        fork_safety.refuse_sqlite_transactions()
        with producer.lock:
            self._temporary = self._stack.enter_context(temporary_store(producer)) if self._needs_own_store() else None
        self._caller_pid, self._exit_code, self._received = os.getpid(), None, b""
        self._channel, theirs = socket.socketpair()
        self._stack.enter_context(self._channel)
        self._stack.callback(self._stop)
        inherited_files.find_outputs()
        self._map_prefix = map_id_prefix.get()
        with theirs, blocked():
            self.pid = fork_safety.fork()
            if self.pid == 0:
                self._run_child(Caller(self._caller_pid, theirs, self._exclusive_queues()))
        self._channel.setblocking(False)
        producer.pool_checks.get().append(self._check)
        self._stack.callback(producer.pool_checks.get().remove, self._check)
        fork_safety.warn_about_native_threads()

    def _needs_own_store(self) -> bool:
        if self._app.producer.temporary_reader is not None:
            return True
        if self._isolated is not None:
            return self._isolated
        # Every program of this user that names no store shares the default spool.
        return self._app.settings.uses_default_store and not self._app.producer.opened_ms

    def _exclusive_queues(self) -> dict[str, str]:
        if self._isolated is False or self._app.producer.temporary_reader is not None:
            return {}
        specs = map(self._app.registry.get, self._app.registry.names())
        return {spec.queue: spec.name for spec in specs if not is_importable(spec.function)}

    def _until_ready(self) -> Iterator[float]:
        while not self._read().startswith(READY):
            self._check()
            yield POLL_S

    def _read(self) -> bytes:
        """Return everything that the master has sent."""
        with suppress(OSError):
            self._received += self._channel.recv(8192)
        return self._received

    def _check(self) -> None:
        if self._has_exited():
            raise self._failure()

    def _failure(self) -> BatchqError:
        received, code = self._read(), self._exit_code or 0
        if message := received.removeprefix(READY).removesuffix(SUCCEEDED).decode(errors="replace"):
            return PoolFailed(message) if received.startswith(READY) else ConfigError(message)
        why = _REASONS.get(code) or death_of(code).text.replace("the worker", "its master")
        return PoolFailed(f"The pool has stopped: {why}. Its log is on standard error.")

    def _until_finished(self) -> Iterator[float]:
        self._check()
        if self._waits:
            with suppress(OSError):
                self._channel.send(FINISH)
        else:
            signal_one(self.pid, signal.SIGTERM)
        while not self._has_exited():
            yield POLL_S
        if self._exit_code != DONE:
            raise self._failure()

    def _stop(self) -> None:
        """Stop the master at once, and wait for it. After another Ctrl-C, it still stops by itself."""
        with suppress(OSError):
            self._channel.shutdown(socket.SHUT_WR)
        kill_at = monotonic() + STOP_S
        try:
            while self.pid and not self._has_exited():
                if monotonic() > kill_at:
                    signal_one(self.pid, signal.SIGKILL)
                time.sleep(POLL_S)
        except BaseException:
            threading.Thread(target=_reap, args=(self.pid,), name="batchq-reap", daemon=True).start()
            raise
        finally:
            self.pid = 0

    def _has_exited(self) -> bool:
        if self._exit_code is None:
            try:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
            except ChildProcessError:
                # The program ignores SIGCHLD, or another thread was faster.
                self._exit_code = DONE if self._read().endswith(SUCCEEDED) else _UNKNOWN
            else:
                self._exit_code = os.waitstatus_to_exitcode(status) if pid else None
        return self._exit_code is not None

    # -- in the master

    def _run_child(self, caller: Caller) -> NoReturn:
        """Run the master and exit. This is called with signals blocked."""
        code = FAILED
        end: Callable[[int], NoReturn] = os._exit
        try:
            end = ChildExit().exit
            os.setsid()
            self._channel.close()
            fork_safety.detach_from_caller()
            fork_safety.renew_streams()
            unblock()
            failure_log.reported_elsewhere.append(self._map_prefix)
            code = _context_for_jobs().run(self._serve, caller)
            if code == DONE:
                caller.send(SUCCEEDED)
            if os.getppid() != caller.pid:
                self._clean_up_after_caller()
        except BaseException as error:  # noqa: BLE001 - the child must never return into the caller's code
            if isinstance(error, BatchqError):
                caller.send(str(error).encode(errors="replace"))
            else:
                log.event("error", "pool_failed", pid=os.getpid(), error=repr(error), exc=error)
        finally:
            end(code)

    def _clean_up_after_caller(self) -> None:
        """Delete what a killed caller has left, so that its next run does not also compute the jobs of its maps."""
        if self._temporary is not None:
            shutil.rmtree(self._temporary.path, ignore_errors=True)
            return
        with suppress(StoreError):
            store = self._app.producer.store
            for queue in store.queues():
                for batch in store.batches(queue):
                    if batch.id.startswith(self._map_prefix):
                        discard_batch(store, queue, batch.id)

    def _serve(self, caller: Caller) -> int:
        app, producer = self._app, self._app.producer
        own: dict[str, object] = {"preload": True}
        if "log_level" not in app.settings.sources:
            own["log_level"] = "warning"
        settings = producer.set_flags({**producer.flags, **own, **self._settings})
        config.pop_notify_variables(caller.pid)
        ThreadLimit(settings.process_bounds[1]).apply_to_loaded()
        application, settings = prepare(lambda: app, settings)
        # These belong to the project's `batchq start`, which may be running.
        if "pid_file" not in self._settings:
            settings = replace(settings, pid_file=None)
        if "metrics_port" not in self._settings:
            settings = replace(settings, metrics_port=None)
        with around_pool(application, settings) as (application, settings):
            if producer.temporary_reader is not None:
                # Schedules, outboxes and other sources feed the app's real store.
                description = replace(application.description, features=FeatureDescription((), (), ()))
                application = application._replace(description=description)
            served = {name for name, _ in settings.queues} or set(application.description.queues)
            exclusive = {queue: name for queue, name in caller.exclusive_queues.items() if queue in served}
            return Master(application, settings, caller=caller._replace(exclusive_queues=exclusive)).run()
