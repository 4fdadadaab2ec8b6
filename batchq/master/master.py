"""The prefork master: one single-threaded loop that handles signals and exited children, and runs its tasks.

It forks the workers, renews their leases and stops them in order. It never runs a handler. A signal handler only
records the signal, and the loop acts on it. `_create_tasks` lists everything else that the loop does.
"""

from __future__ import annotations

import gc
import os
import platform
import selectors
import signal
import time
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from batchq import log
from batchq.core.clock import SYSTEM, monotonic
from batchq.core.config import MAX_PROCESSES, Settings
from batchq.core.store import OutagePolicy
from batchq.errors import (
    BatchqError,
    ConfigError,
    InternalError,
    QueueUnavailable,
    StoreCorrupt,
    StoreDenied,
    StoreUnavailable,
    StoreVersion,
)
from batchq.features.outbox.tasks import OutboxRelay
from batchq.job import random_name
from batchq.master import maintenance, spawn
from batchq.master.application import Application
from batchq.master.autoscale import Autoscaler
from batchq.master.burst import Burst, BurstMode
from batchq.master.control import ControlServer
from batchq.master.exporter import Exporter, Health
from batchq.master.health import BootWatch, LimitWatch, Stalls
from batchq.master.leases import ExpiredLeases, Reaper, Renewals
from batchq.master.orphans import Guardian, kill_leftovers
from batchq.master.pool import Child, DeadWorker, Pool, Shutdown, death_of, signal_group, signal_one
from batchq.master.reload import Handover, Origin, Reload, start_file_watcher
from batchq.master.report import log_started, log_unfinished, log_workers, waiting_in_spool, workers_of
from batchq.master.signals import Signals, unblock
from batchq.master.stacks import Dumps
from batchq.master.tasks import Access, Task
from batchq.stores.factory import make_offline, open_drain, open_store
from batchq.stores.recovery import Death, RecoverySettings
from batchq.system import scoreboard, streams
from batchq.system.identity import boot_id
from batchq.system.meters import Meters
from batchq.system.notify import Notifier
from batchq.system.parent import birth_of, die_with, reap_child
from batchq.system.pidfile import PidFile
from batchq.system.scoreboard import Owner, Scoreboard
from batchq.system.titles import Title

if TYPE_CHECKING:
    from batchq.stores.fallback.offline import OfflineSpool

#: Exit codes of `batchq start`. FAILED includes a stop that could not release the workers' jobs.
DONE, FAILED, CANT_START, NO_STORE, GAVE_UP = 0, 1, 3, 4, 5

#: The longest sleep of the loop, and the longest interval between sweeps.
TICK_S = 1.0
#: The longest sleep while the pool starts or stops.
SHORT_TICK_S = 0.05
#: How long an exiting master spends on reaping its last workers.
LAST_REAP_S = 5.0


class Master:
    """Runs a pool until it is stopped.

    Without an `origin`, the pool cannot be reloaded. After a reload, `handover` is the previous master's state, and
    `signals` has recorded the signals since then.
    """

    def __init__(
        self,
        application: Application,
        settings: Settings,
        origin: Origin | None = None,
        *,
        burst: BurstMode | None = None,
        handover: Handover | None = None,
        signals: Signals | None = None,
        watches_files: bool = False,
        is_offline: bool = False,
    ) -> None:
        self._application = application
        self._app = application.description
        self._settings = settings
        self._origin = origin
        #: Names and weights.
        self._queues = list(settings.queues) or [(name, 1) for name in self._app.queues]
        self._names = [name for name, _ in self._queues]
        #: Workers from before a reload may hold jobs of queues that are no longer served.
        self._leased = list(dict.fromkeys([*self._names, *(handover.queues if handover else ())]))
        self._burst_mode = burst
        self._schedules = () if is_offline or burst else self._app.schedules
        self._outbox_databases = () if is_offline else self._app.outbox_databases
        self._pid = os.getpid()
        self._notify = Notifier(self._pid)
        self._pool = Pool(settings.process_bounds[0])
        self._shutdown = Shutdown(settings, self._pool)
        self._reload = Reload(origin, settings, self._pool, self._notify)
        self._handover = handover
        self._early_signals = signals
        self._watches_files = watches_files
        self._file_watcher = handover.file_watcher if handover else None
        self._is_ready = handover is not None
        self._id = f"{platform.node()}.{boot_id()}.{self._pid}.{random_name(8)}"
        self._started_ms = SYSTEM.now_us() // 1000
        self._pid_file = PidFile(settings.pid_file) if settings.pid_file else None
        self._code = DONE

    # -- starting

    def run(self) -> int:
        """Return the exit code."""
        owns_board = False
        self._signals = self._early_signals or Signals()
        try:
            self._me = Owner(self._pid, birth_of(self._pid), os.getsid(0), boot_id())
            if self._handover is None:
                self._open_board()
            else:
                self._take_over(self._handover)
            owns_board = True
            self._store = open_store(self._settings.store_url, self._settings)
            try:
                return self._run()
            finally:
                self._store.close()
        finally:
            if self._pid_file is not None:
                # The next start recovers any jobs that are left on the scoreboard.
                self._pid_file.remove(board=owns_board and not self._pool.children and not self._unrecovered)
            self._signals.ignore_all()

    def _open_board(self) -> None:
        """Lock the pid file, and open the scoreboard beside it with whatever a killed master left there."""
        if self._pid_file is None:
            self._board = Scoreboard()
            return
        self._pid_file.take()
        self._board = Scoreboard.at(self._pid_file.board)
        death = Death("lost", "its master was killed")
        leftovers = kill_leftovers(self._board, self._me, self._pid_file.board)
        self._pool.unreaped = [DeadWorker(left.worker, death, left.runs) for left in leftovers]

    def _take_over(self, state: Handover) -> None:
        """Continue where `_hand_over` stopped."""
        self._board = Scoreboard(fd=state.board_fd)
        if self._pid_file is not None:
            self._pid_file.adopt(state.pid_fd)
        self._lifeline = state.lifeline
        self._id, self._started_ms = state.master, state.started_ms
        low, high = self._settings.process_bounds
        self._pool.want = state.want if tuple(state.bounds) == (low, high) else max(low, min(high, state.want))
        self._reload.resume(state)
        state.restore_workers(self._pool, self._board)
        self._signals.replay(state.signals)

    def _run(self) -> int:
        if not self._store.traits.shared:
            raise ConfigError(
                f"url: a {self._store.traits.kind} store is limited to one process; start needs redis://... or "
                "spool:PATH"
            )
        self._store.set_outage_policy(OutagePolicy(retry=False, log=False))
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._signals.fd, selectors.EVENT_READ)
        self._create_tasks()
        if (connected := self._connect()) is None:
            return NO_STORE
        server, warnings = connected
        if self._handover is None:
            self._reaper.finish(LAST_REAP_S)
            self._board.own(self._me)
            self._lifeline = os.pipe()
        self._control = self._open_control()
        self._tasks += filter(None, (self._control, self._open_exporter()))
        verb = "started" if self._handover is None else "took_over"
        log_started(verb, self._app, self._settings, queues=self._queues, processes=self._pool.want, server=server)
        for warning in warnings if self._handover is None else ():
            log.event("warning", "store_warning", why=warning)
        # Do not collect first: the children would fill the holes, and so copy those pages.
        gc.freeze()
        try:
            self._title = Title(f"master of {self._app.name}")
            if self._is_ready:
                self._notify.ready()
            if self._watches_files and self._origin is not None and self._file_watcher is None:
                self._file_watcher = start_file_watcher(self._origin.folder)
            while not self._turn():
                pass
        finally:
            self._clean_up()
        log.event("info", "stopped", pid=os.getpid(), code=self._code)
        return self._code

    def _create_tasks(self) -> None:
        settings, pool, names, state = self._settings, self._pool, self._names, self._handover
        sweep_s = min(TICK_S, settings.sweep_ms / 1000)
        terms_of = partial(self._app.terms, default_attempts=settings.max_attempts)
        # The master counts crashed attempts in a block of its own.
        self._meters = Meters(len(self._app.handlers) + len(names), scoreboard.MOST + 1)
        meter = self._meters.of(scoreboard.MOST)
        policy = RecoverySettings(terms_of, settings.max_lost, settings.max_crashes, self._app.has_dead_hooks, meter)
        self._drain = open_drain(self._store, settings)
        self._offline = make_offline(self._store, settings, self._app.offline_handlers, names, self._serve_offline)
        self._access = access = Access(self._store, names, self._spooled)
        if state is not None:
            access.resume(state.outages, state.outage_since)

        self._sweeper = sweeper = maintenance.Sweeper(access, pool, names, sweep_s, on_dead=policy.on_dead)
        expired = ExpiredLeases(access, policy, settings.lease_ms)
        self._notifications = maintenance.Notifications(access, names, self._selector, sweeper.visit)
        listeners = (sweeper.on_heartbeat, expired.on_heartbeat)
        self._renewals = Renewals(
            access, pool, self._leased, settings.lease_ms, listeners, self._notifications.unwatched
        )
        self._reaper = Reaper(access, pool, self._leased, policy)
        self._publisher = maintenance.Publisher(access, self._id, self._publish_status)
        self._guardian = Guardian(self._board.fd, self._me, self._selector, state.guardian_fd if state else None)
        self._dumps = Dumps(pool)
        self._boot_watch = BootWatch(pool, self._dumps, settings.boot_timeout_ms, self._store_works)
        stalls = Stalls(
            access,
            pool,
            self._board,
            sweeper.active_queues,
            partial(self._give_up, GAVE_UP, "the watchdog gave up"),
            period_s=settings.watchdog_ms / 1000,
            grace_s=self._shutdown.last_grace_s,
        )
        self._relays = [
            OutboxRelay(database, self._application, settings, self._store, self._selector, self._close_in_child)
            for database in self._outbox_databases
        ]
        self._burst = self._burst_mode and Burst(
            self._burst_mode, access, pool, names, self._app, settings, sweeper.forwarder, self._relays, self._end_burst
        )

        self._statistics = maintenance.HandlerStatistics(access, self._meters, self._app.release)
        self._tasks: list[Task] = [
            self._guardian,
            LimitWatch(pool, self._shutdown, settings, self._app),
            access,
            self._reaper,
            *([maintenance.InboxDrain(access, self._drain, sweep_s)] if self._drain else []),
            sweeper,
            expired,
            self._publisher,
            maintenance.Retention(access, names, settings),
            maintenance.QueueSampling(access, sweeper.active_queues),
            self._statistics,
            *self._relays,
            self._dumps,
            self._notifications,
        ]
        self._tasks_until_stop: list[Task] = [
            maintenance.Schedules(access, self._schedules),
            maintenance.ScheduleCleanup(access),
            *([maintenance.OfflinePool(access, self._offline)] if self._offline else []),
            stalls,
            self._boot_watch,
            self._reload,
            *([self._burst] if self._burst else []),
        ]
        if isinstance(settings.processes, tuple):
            self._tasks_until_stop.append(Autoscaler(access, pool, settings, sweeper.active_queues, self._resize))

    def _connect(self) -> tuple[str, list[str]] | None:
        """Return the server's version and the settings that may lose jobs, or None if the pool cannot start."""
        began, is_reload = monotonic(), self._handover is not None
        try:
            server, warnings = self._store.info().version, self._store.warnings()
            for queue in self._names[: maintenance.FEW_QUEUES]:
                self._check_queue(queue, is_reload=is_reload)
        except StoreUnavailable as error:
            self._access.record_outage(error, began)
            # With a fallback spool, jobs are accepted meanwhile, so the pool waits for the store.
            has_fallback = self._settings.fallback and self._store.traits.kind == "redis"
            return ("", []) if is_reload or (has_fallback and not isinstance(error, StoreDenied)) else None
        return server, warnings + (self._drain.warnings() if self._drain else [])

    def _check_queue(self, queue: str, *, is_reload: bool) -> None:
        """Make the first write to a queue. A Redis queue that is broken or unavailable does not prevent the start."""
        began = monotonic()
        try:
            self._store.promote(queue)
        except QueueUnavailable as error:
            self._access.record_outage(error, began, queue)
        except (StoreCorrupt, StoreVersion, InternalError) as error:
            # The queues of a spool share one database, so damage there affects all of them.
            if not is_reload and (isinstance(error, StoreVersion) or self._store.traits.kind != "redis"):
                raise
            self._access.report(error, queue)

    def _open_control(self) -> ControlServer | None:
        if self._pid_file is None:
            return None
        inherited = self._handover.control_fd if self._handover else None
        try:
            return ControlServer(self._pid_file.socket, self._selector, self._on_request, inherited)
        except OSError as error:
            log.event("warning", "no_control", path=self._pid_file.socket, error=error.strerror or str(error))
            return None

    def _open_exporter(self) -> Exporter | None:
        """Raises ConfigError at the start. After a reload, the pool continues without metrics."""
        host, port = self._settings.metrics_host, self._settings.metrics_port
        if port is None:
            return None
        spooled = partial(waiting_in_spool, self._settings)
        try:
            exporter = Exporter(
                (host, port),
                self._selector,
                self._store,
                self._meters,
                self._health,
                self._status,
                spooled,
                self._relays,
            )
        except ConfigError as error:
            if self._handover is None:
                raise
            log.event("error", "no_metrics", error=str(error))
            return None
        log.event("info", "metrics", pid=self._pid, address=f"{host}:{exporter.port}")
        return exporter

    # -- the loop

    def _turn(self) -> bool:
        """Wait for an event or a task, and handle everything that is due. Returns True when the master must exit."""
        for key, mask in self._selector.select(max(0.0, self._wake_at() - monotonic())):
            if key.data is not None:
                key.data(mask)
        for number in self._signals.take():
            self._on_signal(number)
        self._collect_children()
        for task in self._active_tasks():
            self._renewals.run()
            # An earlier task may have stopped the pool.
            if not self._shutdown.has_begun or task in self._tasks:
                task.run()
        if self._access.is_incompatible:
            self._give_up(FAILED, "a queue has a newer format version")
        self._notify_manager()
        if (lost := streams.take_loss()) is not None:
            log.event("warning", "output_lost", bytes=lost.bytes, why=lost.why)
        if self._shutdown.has_begun:
            has_offline_pool = self._offline is not None and self._offline.pid is not None
            return self._shutdown.advance(has_offline_pool=has_offline_pool, is_store_down=self._access.is_store_down)
        while self._pool.needs_worker and self._spawn():
            self._renewals.run()
        if self._pool.retire_surplus():
            self._reload.finish()
        return False

    def _active_tasks(self) -> list[Task]:
        return self._tasks if self._shutdown.has_begun else [*self._tasks, *self._tasks_until_stop]

    def _wake_at(self) -> float:
        is_stopping = self._shutdown.has_begun
        tick_s = SHORT_TICK_S if is_stopping or not self._is_ready else TICK_S
        times = [monotonic() + min(tick_s, self._notify.beat_s or tick_s), self._renewals.due_at()]
        if len(self._pool) < self._pool.want and not is_stopping:
            times.append(self._pool.spawn_at)
        return min(*times, *(task.due_at() for task in self._active_tasks()))

    def _notify_manager(self) -> None:
        """Send the service manager a heartbeat. The pool is ready once a worker is up, or only the store is missing."""
        self._notify.beat()
        self._title.say(f"{self._state}, {len(self._pool)} workers")
        if not self._is_ready and (self._access.outage_since is not None or self._pool.some_up):
            self._is_ready = True
            self._notify.ready()
            # Publish early, so that `status` shows the new workers.
            self._publisher.start_in(SHORT_TICK_S)

    # -- commands

    def _on_signal(self, number: int) -> None:
        match number:
            case signal.SIGTERM | signal.SIGINT:
                self._stop(signal.Signals(number).name, at_once=self._shutdown.has_begun)
            case signal.SIGQUIT:
                self._stop("SIGQUIT", at_once=True)
            case signal.SIGHUP:
                self._request_reload()
            case signal.SIGTTIN:
                self._resize(self._pool.want + 1)
            case signal.SIGTTOU:
                self._resize(self._pool.want - 1)
            case signal.SIGTSTP | signal.SIGCONT:
                self._set_quiet(number == signal.SIGTSTP)
            case signal.SIGUSR1:
                self._dump()
            case signal.SIGCHLD:
                self._pool.reap_suspended()

    def _on_request(self, request: dict[str, object]) -> dict[str, object]:
        """Handle a request from the control socket. Raises BatchqError to refuse it."""
        match request:
            case {"do": "ping"}:
                self._boot_watch.check()
            case {"do": "status"}:
                return self._status()
            case {"do": "workers"}:
                return {"workers": workers_of(self._pool)}
            case {"do": "stop", **options}:
                self._stop("requested", at_once=bool(options.get("at_once")))
            case {"do": "reload"}:
                self._request_reload()
            case {"do": "quiet" | "resume" as word}:
                self._set_quiet(word == "quiet")
            case {"do": "resize", "processes": int(want)} if 1 <= want <= MAX_PROCESSES:
                self._resize(want)
            case {"do": "resize"}:
                raise BatchqError(f"resize: expected processes from 1 to {MAX_PROCESSES}")
            case _:
                raise BatchqError("do: expected ping, status, workers, stop, reload, quiet, resume or resize")
        return {"pid": self._pid, "state": self._state}

    def _stop(self, why: str, *, at_once: bool = False) -> None:
        if not self._shutdown.has_begun:
            self._notify.stopping()
            self._reload.kill_check()
            if self._offline is not None:
                self._offline.stop()
            self._shutdown.begin(why)
        if at_once:
            self._shutdown.kill()

    def _give_up(self, code: int, why: str) -> None:
        self._code = code
        self._stop(why)

    def _end_burst(self, has_broken_queue: bool) -> None:
        self._give_up(FAILED if has_broken_queue else DONE, "burst")

    def _request_reload(self) -> None:
        if not self._shutdown.has_begun:
            self._reload.request()

    def _resize(self, want: int) -> None:
        want = max(1, min(MAX_PROCESSES, want))
        if want != self._pool.want:
            self._pool.want = want
            log.event("info", "resized", processes=want)

    def _set_quiet(self, quiet: bool) -> None:
        """Make the workers stop or resume claiming."""
        if self._board.quiet == quiet or self._shutdown.has_begun:
            return
        self._board.quiet = quiet
        # The workers will have changed their state by then.
        self._publisher.start_in(SHORT_TICK_S)
        why = None if quiet else "the pool claims jobs again"
        log.event("info", "quiet" if quiet else "going_on", workers=len(self._pool), why=why)
        for child in self._pool:
            child.wake()

    def _dump(self) -> None:
        """Log the scoreboard now, and the workers' stacks when they have written them."""
        log.event(
            "info",
            "scoreboard",
            pid=self._pid,
            workers=len(self._pool),
            want=self._pool.want,
            quiet=self._board.quiet,
            unreaped=len(self._pool.unreaped),
            store="up" if self._access.outage_since is None else "away",
        )
        log_workers(self._pool)
        self._dumps.request(self._pool)

    # -- status

    @property
    def _state(self) -> str:
        if self._shutdown.has_begun:
            return "stopping"
        if self._reload.is_in_progress:
            return "reloading"
        return "quiet" if self._board.quiet else "running"

    @property
    def _unrecovered(self) -> int:
        """The number of dead workers that may still hold jobs."""
        return sum(dead.may_hold_jobs for dead in self._pool.unreaped)

    def _store_works(self) -> bool:
        return self._access.outage_since is None and not (self._burst and self._burst.has_broken_queue)

    def _spooled(self) -> int:
        return self._drain.jobs_waiting() if self._drain else 0

    def _health(self) -> Health:
        store_up = self._access.outage_since is None
        unready = "the store is unavailable" if not store_up else "" if self._is_ready else "no worker is up yet"
        return Health(self._state, self._state if self._state in ("stopping", "quiet") else unready, store_up)

    def _publish_status(self) -> dict[str, object]:
        """Send the service manager a summary, and return the status for the store."""
        busy = len(self._pool.in_state(scoreboard.BUSY, scoreboard.STOPPING))
        self._notify.status(f"{self._state}, {len(self._pool)} workers, {busy} busy")
        return self._status() | {"spooled": self._spooled()}

    def _status(self) -> dict[str, object]:
        """Return what `batchq workers` shows of this master."""
        return {
            "id": self._id,
            "host": platform.node(),
            "pid": self._pid,
            "since_ms": self._started_ms,
            "at_ms": SYSTEM.now_us() // 1000,
            "state": self._state,
            "processes": self._pool.want,
            "concurrency": self._settings.concurrency,
            "reloads": self._reload.succeeded,
            "failed_reloads": self._reload.failed,
            "reload_error": self._reload.error,
            "queues": self._names,
            "store_up": self._access.outage_since is None,
            "outages": self._access.outages,
            "spool": self._settings.spool if self._settings.fallback else "",
            "workers": workers_of(self._pool),
        }

    # -- children

    def _spawn(self) -> bool:
        """Fork one worker. Returns False if that failed."""
        place = self._pool.free_place()
        slot = self._board.slot(place)
        slot.clear()
        slot.meter = self._meters.of(place)
        self._store.before_fork()
        try:
            pid, *fds = spawn.fork_worker(self._application, self._settings, self._queues, slot, self._close_in_child)
        except OSError as error:
            # The existing workers continue.
            log.event("error", "fork_failed", error=str(error), workers=len(self._pool))
            self._pool.count_failed_fork()
            self._check_boot_failures(f"cannot fork a process: {error}")
            return False
        self._pool.add(Child(pid, place, slot, monotonic(), fds[0], fds[1]))
        log.event("debug", "spawned", worker=place, pid=pid)
        return True

    def _serve_offline(self, spool: OfflineSpool) -> int:
        """Fork a pool of the same size for the handlers that may run during an outage. Returns its pid."""
        settings = replace(
            self._settings,
            url=f"spool:{spool.path}",
            queues=tuple(self._queues),
            pid_file=None,
            metrics_port=None,
            fallback=False,
            processes=self._pool.want,
        )
        self._store.before_fork()
        return spawn.fork_pool(self._close_in_child, lambda: Master(self._application, settings, is_offline=True).run())

    def _close_in_child(self) -> None:
        """Close the master's descriptors, and make the child die with the master."""
        self._signals.close_in_child()
        die_with(*self._lifeline, parent=self._pid)
        if self._pid_file is not None:
            self._pid_file.let_go()
        for task in self._tasks:
            task.close_in_child()
        self._selector.close()
        for child in self._pool:
            child.close()

    def _collect_children(self) -> None:
        """Handle the children that have exited. Unknown ones were adopted as PID 1, and are ignored."""
        while (ended := reap_child(self._kill_group_of)) is not None:
            if self._pool.record_exit(ended):
                self._check_boot_failures(death_of(ended.code).text)
            elif self._reload.is_check(ended.pid):
                import_s = self._reload.end_check(ended.code, is_stopping=self._shutdown.has_begun)
                if import_s is not None:
                    self._hand_over(import_s)
            elif self._offline is not None and ended.pid == self._offline.pid:
                self._offline.ended()
            elif ended.pid == self._file_watcher:
                self._file_watcher = None
                log.event("warning", "not_watching", why=f"the file watcher exited with code {ended.code}")
        if not all(dead.was_tried for dead in self._pool.unreaped):
            self._reaper.start_in(0)

    def _kill_group_of(self, pid: int) -> None:
        """Kill the processes that an exited worker's handlers started."""
        if pid in self._pool.children or self._reload.is_check(pid):
            signal_group(pid, signal.SIGKILL)

    def _check_boot_failures(self, why: str) -> None:
        if self._pool.cannot_start and not self._shutdown.has_begun:
            log.event("error", "workers_cant_start", tries=self._pool.boot_failures, why=why)
            self._give_up(CANT_START, "workers can't start")

    # -- reloading and exiting

    def _hand_over(self, import_s: float) -> None:
        """Replace this process with a new master, which needs about `import_s` to start. Returns only on failure."""
        assert self._origin is not None
        self._statistics.close()
        # Nothing is renewed while the new master imports the app.
        self._notify.beat(now=True)
        self._renewals.renew_all(extra_ms=int(import_s * 4000))
        self._notifications.close()
        if self._offline is not None:
            # The new master starts another if the outage continues.
            self._offline.stop()
        self._store.before_fork()
        state = Handover(
            pid=self._pid,
            board_fd=self._board.fd,
            pid_fd=self._pid_file.fd if self._pid_file is not None else None,
            lifeline=self._lifeline,
            control_fd=self._control.fd if self._control is not None else None,
            signal_fds=self._signals.fds,
            master=self._id,
            started_ms=self._started_ms,
            bounds=self._settings.process_bounds,
            want=self._pool.want,
            shutdown_timeout_ms=self._settings.shutdown_timeout_ms,
            queues=self._leased,
            reloads=self._reload.succeeded,
            failed_reloads=self._reload.failed,
            is_requested_again=self._reload.is_requested,
            outage_since=self._access.outage_since if self._access.is_store_down else None,
            outages=self._access.outages,
            file_watcher=self._file_watcher,
            guardian_fd=self._guardian.fd,
            signals=self._signals.take(),
        )
        state.save_workers(self._pool)
        try:
            state.replace_process(self._origin)
        except Exception as error:  # noqa: BLE001 - the workers still need this master
            self._reload.fail(f"cannot re-execute the master: {error!r}")
            self._signals.replay(state.signals)
        finally:
            unblock()

    def _clean_up(self) -> None:
        """Kill any remaining children, and release their jobs if the store allows it."""
        if self._file_watcher is not None:
            signal_group(self._file_watcher, signal.SIGKILL)
        if self._offline is not None and self._offline.pid is not None:
            # Its workers die with it, and their jobs are recovered when their leases expire.
            signal_one(self._offline.pid, signal.SIGKILL)
        for child in self._pool:
            child.kill(Death("stopped", "stopped with its master"))
        while self._pool.children:
            self._collect_children()
            if self._pool.children:
                time.sleep(0.005)
        self._access.run()
        self._reaper.finish(LAST_REAP_S)
        queues = list(self._sweeper.active_queues()) if self._app.has_dead_hooks else []
        log_unfinished(self._settings, self._access, queues, self._unrecovered)
        if self._unrecovered:
            self._code = self._code or FAILED
        for task in self._tasks:
            task.close()
        self._selector.close()
        for fd in self._lifeline:
            os.close(fd)
