"""SQLAlchemy's rule: work that is enqueued while the caller's session has changes is sent when that transaction ends.

It is sent after a rollback too. batchq has to find the session itself, so a wrong guess may only delay a job.
"""

import asyncio
import os
import sys
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from threading import Thread
from typing import Any, NamedTuple
from weakref import finalize, ref

from sqlalchemy import Connection
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only

from batchq.client import transactions, uncommitted
from batchq.client.deferred import Deferred, DeferredCall, send_all
from batchq.core.util.json import orjson
from batchq.core.values.arity import signature_of
from batchq.integrations import sqlalchemy_transactions
from batchq.integrations.sqlalchemy_private import has_new

#: In `Session.info`: the work that waits for the session's transaction.
_KEPT = f"{__name__}.kept"
#: In `Session.info` until the transaction ends: `enqueue_on_commit` has added a job.
_HAS_EXPLICIT_JOBS = f"{__name__}.explicit"
_ID_TYPES = ("int", "str", "UUID", "uuid.UUID")


class _ChangedSessions(NamedTuple):
    sessions: list[Session]

    def has_written(self) -> bool:
        # A suite may never commit, so its jobs wait only if they would run at once and miss the changes.
        if (harness := uncommitted.current_test()) is None:
            return True
        return harness.is_inline and not any(isinstance(one.bind, Connection) for one in self.sessions)

    def add(self, work: Sequence[Deferred]) -> None:
        for one in work:
            begin_wait(one, self.sessions)
        if not self.has_written() and not self._must_follow_explicit_jobs(work):
            for one in work:
                one.send()
            return
        awaited = [_kept_for(session) for session in self.sessions]
        for kept in awaited:
            kept.waiting.append(_Waiting(awaited, work))

    def _must_follow_explicit_jobs(self, work: Sequence[Deferred]) -> bool:
        """Even in a test, a batch must not close before `enqueue_on_commit` has sent its jobs."""
        is_action = not any(isinstance(one, DeferredCall) for one in work)
        return is_action and any(_HAS_EXPLICIT_JOBS in one.info for one in self.sessions)


def _find() -> _ChangedSessions | None:
    sessions = sqlalchemy_transactions.changed_here()
    return _ChangedSessions(sessions) if sessions else None


transactions.finders.append(_find)


class _Waiting(NamedTuple):
    #: One for each transaction that must end.
    awaited: list[_Kept]
    work: Sequence[Deferred]


class _Kept:
    """The work that waits for one transaction.

    If that never ends, the work is sent when the running job ends, the session is freed, or the process exits.
    """

    def __init__(self, session: Session) -> None:
        self.waiting: deque[_Waiting] = deque()
        self.has_ended = False
        self._n_taken = 0
        self._session, self.pid = ref(session), os.getpid()
        self._finalizer = finalize(session, self._abandon)
        self._at_job_end = sqlalchemy_transactions.calls_at_job_end()
        self._at_job_end[self.send] = None

    def __len__(self) -> int:
        """The number of calls so far, including those that are sent."""
        return self._n_taken + len(self.waiting)

    def send(self) -> None:
        self._finalizer.detach()
        self._at_job_end.pop(self.send, None)
        if (session := self._session()) is not None:
            session.info.pop(_KEPT, None)
        self.send_first(len(self))

    def send_first(self, count: int) -> None:
        """Send the work of that many calls, unless it also waits for another session."""
        self.has_ended = True
        due: list[Deferred] = []
        while self._n_taken < count:
            self._n_taken += 1
            awaited, work = self.waiting.popleft()
            if all(one.has_ended for one in awaited):
                due += [one for one in work if one.is_waiting]
        if due and self.pid == os.getpid():
            run_blocking(self._session(), due, partial(send_all, due))

    def _abandon(self) -> None:
        if self._session() is not None:
            self.send()
        else:
            Thread(target=self.send, daemon=False).start()  # The collector can interrupt code that holds a lock.


def _kept_for(session: Session) -> _Kept:
    # The session counts as changed until its end, so that later work does not overtake this.
    sqlalchemy_transactions.note_write(session)
    if _KEPT not in session.info or session.info[_KEPT].pid != os.getpid():
        session.info[_KEPT] = _Kept(session)
    kept: _Kept = session.info[_KEPT]
    return kept


def note_explicit_job(session: Session) -> int:
    """Make later work wait behind a job of `enqueue_on_commit`. Return the number of calls that precede the job."""
    sqlalchemy_transactions.note_write(session)
    session.info[_HAS_EXPLICIT_JOBS] = True
    return len(session.info.get(_KEPT, ()))


def send_first(session: Session, count: int) -> None:
    """Send the work that precedes a job of `enqueue_on_commit`, once the transaction has committed."""
    if count and (kept := session.info.get(_KEPT)) is not None:
        kept.send_first(min(count, len(kept)))


def after_end(session: Session) -> None:
    session.info.pop(_HAS_EXPLICIT_JOBS, None)
    if (kept := session.info.get(_KEPT)) is not None:
        kept.send()


def run_blocking(session: Session | None, work: Sequence[Deferred], call: Callable[[], None]) -> None:
    """Make a call that waits for the store. For an AsyncSession, it runs in a thread."""
    if session is None or not is_async(session) or not can_execute(session):
        call()
        return
    producer = next((one.producer for one in work if isinstance(one, DeferredCall)), None)
    running = asyncio.to_thread(call) if producer is None else producer.arun(call, can_stop=False)
    # The transaction has ended, so send the jobs even if the task is cancelled now.
    await_only(asyncio.shield(running))


def is_async(session: Session) -> bool:
    """Events receive the plain Session that an AsyncSession wraps."""
    module = sys.modules.get("sqlalchemy.ext.asyncio")
    return module is not None and module.async_session(session) is not None


def can_execute(session: Session) -> bool:
    """Return whether the session can run a statement here.

    An AsyncSession runs its statements and events in a greenlet.
    """
    return not is_async(session) or sys.modules["greenlet"].getcurrent().parent is not None


# -- ids that are not assigned yet


def begin_wait(work: Deferred, sessions: Sequence[Session]) -> None:
    if isinstance(work, DeferredCall) and any(map(has_new, sessions)):
        _refuse_missing_ids(work)
    work.begin_wait()


def _refuse_missing_ids(call: DeferredCall[Any]) -> None:
    """Refuse None for an id that its annotation requires, because a session has objects without their keys."""
    rows = [job.row for job in call.jobs if b"null" in job.row]
    if not rows or call.name not in call.producer.registry:
        return
    names, ids = _required_ids(call.producer.registry.get(call.name).function)
    for row in map(orjson.loads, rows if ids else ()):
        arguments = dict(zip(names, row.get("args", ()), strict=False)) | row.get("kwargs", {})
        for name, kind in ids.items():
            if arguments.get(name, ...) is None:
                raise TypeError(
                    f"{call.name}() got None for {name}. A new object has no id until session.flush(), so call that "
                    f"first. If None is meant, write `{name}: {kind} | None`."
                )


@lru_cache(256)
def _required_ids(function: Callable[..., Any]) -> tuple[list[str], dict[str, str]]:
    """Return a function's positional parameters, and by name the types of the ids that may not be None."""
    parameters = signature_of(function).parameters.values()
    ids = {}
    for one in parameters:
        kind = one.annotation if isinstance(one.annotation, str) else getattr(one.annotation, "__name__", "")
        is_id = one.name.rpartition("_")[2] in ("id", "pk")
        if is_id and kind in _ID_TYPES and one.default is not None:
            ids[one.name] = kind
    return [one.name for one in parameters if one.kind <= one.POSITIONAL_OR_KEYWORD], ids
