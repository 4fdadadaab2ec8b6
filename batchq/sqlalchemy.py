"""Enqueue jobs when a SQLAlchemy session commits."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.util import await_only

from batchq.handler import Call, P, R
from batchq.refs import DeferredJob, JobRef

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
    from sqlalchemy.orm import scoped_session

__all__ = ["enqueue_on_commit"]


def enqueue_on_commit(
    session: Session | AsyncSession | scoped_session[Any] | async_scoped_session[Any],
    handler: Call[P, R],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> JobRef[R]:
    """Enqueue a call of `handler` after the session's next commit.

    The arguments are checked and serialized now. The job is discarded if the transaction, or the savepoint that it was
    added in, is rolled back. If the store refuses a job, `commit()` raises although the data is committed.
    """
    given: Any = session() if hasattr(session, "session_factory") and callable(session) else session
    sync = getattr(given, "sync_session", given)
    if not isinstance(sync, Session) or not isinstance(handler, Call):
        raise TypeError("Expected a session and a handler, as in enqueue_on_commit(session, send_mail, 7).")
    job = handler._defer(args, kwargs)
    transaction = sync.get_nested_transaction() or sync.get_transaction()
    if transaction is None:
        transaction = sync.begin()
    if (pending := sync.info.get(__name__)) is None:
        pending = sync.info[__name__] = _Pending(is_async=sync is not given)
        event.listen(sync, "after_commit", pending.after_commit)
        event.listen(sync, "after_transaction_end", pending.after_end)
    pending.jobs.setdefault(transaction, []).append(job)
    return job.ref


@dataclass
class _Pending:
    """One session's jobs, by the transaction or savepoint that they wait for."""

    is_async: bool
    jobs: dict[SessionTransaction | None, list[DeferredJob[Any]]] = field(default_factory=dict)
    committed: SessionTransaction | None = None

    def after_commit(self, session: Session) -> None:
        # Send later: an exception in this event would leave the session unusable.
        self.committed = session.get_nested_transaction() or session.get_transaction()

    def after_end(self, session: Session, transaction: SessionTransaction) -> None:
        jobs = self.jobs.pop(transaction, [])
        if transaction is not self.committed:
            return
        self.committed = None
        if transaction.nested:
            self.jobs.setdefault(session.get_nested_transaction() or session.get_transaction(), []).extend(jobs)
        elif jobs and self.is_async:
            # The data is committed, so send the jobs even if the task is cancelled now.
            await_only(asyncio.shield(jobs[0].producer.arun(lambda: _send(jobs))))
        else:
            _send(jobs)


def _send(jobs: list[DeferredJob[Any]]) -> None:
    """Try every job, then raise the first error."""
    errors = []
    for job in jobs:
        try:
            job.send()
        except Exception as error:  # noqa: BLE001 - raised below
            errors.append(error)
    if errors:
        errors[0].add_note(f"The transaction was committed, but {len(errors)} of {len(jobs)} jobs failed to enqueue.")
        raise errors[0]
