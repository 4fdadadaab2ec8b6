"""Sends the jobs that wait for the commit of a SQLAlchemy session. Importing this module adds its listeners."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import groupby, takewhile
from typing import Any
from weakref import WeakSet

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

from batchq import log
from batchq.client import uncommitted
from batchq.client.deferred import DeferredCall, send_all
from batchq.client.producer import Producer
from batchq.core.handlers.mistakes import Mistake
from batchq.features import outbox
from batchq.features.outbox import sender, sqlalchemy_waits
from batchq.features.outbox.sqlalchemy import EngineTable, SessionTable
from batchq.features.outbox.sqlalchemy_sessions import choose_table
from batchq.features.outbox.sqlalchemy_waits import can_execute
from batchq.integrations import sqlalchemy_transactions
from batchq.integrations.sqlalchemy_private import autocommits, connection_for, is_flushing


@dataclass(eq=False)
class _Waiting:
    """A job that waits for its session's commit."""

    job: DeferredCall[Any]
    site: uncommitted.CallSite
    #: Set if the job goes through an outbox table.
    entry: sender.OutboxEntry | None
    #: In a test, this prevents the warning of a missing commit.
    unwatch: Callable[[], object] | None
    #: The number of plain calls that wait for the same transaction, and came before this one.
    n_earlier: int
    #: The table that has its row.
    table: SessionTable | None = None
    #: True until `_write` has seen it.
    is_new: bool = True


#: Jobs are sent when a transaction ends, because an exception in `after_commit` would leave the session unusable.
_committed: WeakSet[SessionTransaction] = WeakSet()
#: Sessions that have committed. Only these log a missing commit, because closing is also how a request that fails
#: before its commit discards its jobs.
_have_committed: WeakSet[Session] = WeakSet()
#: Transactions that may be committing, so that a job's row cannot wait for `before_commit`.
_committing: WeakSet[SessionTransaction] = WeakSet()
#: Sessions that write their rows from a listener of their own. That runs after the application's listeners, which
#: may expect to see objects that are not flushed yet.
_listening: WeakSet[Session] = WeakSet()
#: Sessions in the flush that precedes their rows.
_flushing: WeakSet[Session] = WeakSet()
#: Listeners can change objects during a flush. SQLAlchemy has the same limit.
_MAX_FLUSHES = 100


def add_job(session: Session, job: DeferredCall[Any], site: uncommitted.CallSite) -> None:
    """Make a call of `enqueue_on_commit` wait for the session's next commit."""
    job.waits_in_outbox = bool(_tables_of(job.producer))
    sqlalchemy_waits.begin_wait(job, [session])
    uses_own_store = job.producer.harness is None and job.producer.temporary_reader is None
    entry = sender.prepare(job) if _tables_of(job.producer) and uses_own_store else None
    transaction = _innermost(session) or session.begin()
    unwatch = uncommitted.watch(job.producer.harness, site)
    waiting = _Waiting(job, site, entry, unwatch, sqlalchemy_waits.note_explicit_job(session))
    session.info.setdefault(__name__, {}).setdefault(transaction, []).append(waiting)
    if entry is not None and transaction in _committing:
        if can_execute(session):
            _write_before_commit(session)
    elif entry is not None and session not in _listening:
        _listening.add(session)
        event.listen(session, "before_commit", _write_before_commit)


def _before_commit(session: Session) -> None:
    if (transaction := _innermost(session)) is not None:
        _committing.add(transaction)
    if session not in _listening:
        _write_before_commit(session)


def _write_before_commit(session: Session) -> None:
    """Write the rows of the outermost transaction. Those of a savepoint wait until it is released.

    An AsyncSession can run statements only inside its own calls, so `enqueue_on_commit` cannot write them itself.
    """
    transaction = _innermost(session)
    if transaction is None or transaction.nested or not transaction.is_active or session in _flushing:
        return
    _committing.add(transaction)
    waiting = session.info.get(__name__, {}).get(transaction, [])
    if any(one.entry for one in _new(waiting)):
        _flush(session)
        _write(session, transaction, waiting)


def _flush(session: Session) -> None:
    """Flush as the commit would, because only that shows which connections the session writes to."""
    _flushing.add(session)
    try:
        for _ in range(_MAX_FLUSHES):
            if is_flushing(session) or not (session.new or session.deleted or session.dirty):
                break
            session.flush()
    finally:
        _flushing.discard(session)


def _new(waiting: list[_Waiting]) -> list[_Waiting]:
    return list(takewhile(lambda one: one.is_new, reversed(waiting)))[::-1]


def _write(session: Session, transaction: SessionTransaction, waiting: list[_Waiting]) -> None:
    """Write the rows that are missing. After the commit, they get a transaction of their own."""
    for producer, group in groupby(_new(waiting), lambda one: one.entry and one.job.producer):
        members = list(group)
        if (table := producer and choose_table(session, transaction, _tables_of(producer))) is not None:
            bind = table.bind
            if transaction.is_active:
                bind = connection_for(transaction, bind)
                if autocommits(bind):
                    return  # A row could not be rolled back, so it waits until the commit has succeeded.
            writer = SessionTable(bind, table.configured)
            writer.check_database()
            for one in members:
                one.job.drop_cancelled()
            if rows := [one.entry.row for one in members if one.entry and one.job.jobs]:
                writer.insert(rows)
        for one in members:
            one.table, one.is_new = table, False


def _after_commit(session: Session) -> None:
    # Note every commit: the application's own listener may add a job after this one has run.
    if (transaction := _innermost(session)) is not None:
        _committed.add(transaction)
        if not transaction.nested:
            _have_committed.add(session)


def _after_rollback(session: Session) -> None:
    _unwatch(session.info.get(__name__, {}).pop(_innermost(session), []))


def _unwatch(waiting: list[_Waiting]) -> None:
    for one in waiting:
        if one.unwatch is not None:
            one.unwatch()


def _report_missing_commit(waiting: list[_Waiting]) -> None:
    for one in waiting:
        why = (
            f"A job of {one.site.name} was discarded, because {one.site.call} came after its session's last commit. "
            f"Commit after that call, or use {one.site.plain_call} if the data is already committed. If the job should "
            "be discarded, as after an exception, call rollback() before closing the session."
        )
        Mistake("commit_missing", one.site.name, why).log(queue=one.job.queue, job=one.job.receipt.ids[0])
        is_in_test = one.unwatch is not None
        if not is_in_test and log.is_enabled("warning"):
            uncommitted.warn_once(one.site)


def _after_end(session: Session, transaction: SessionTransaction) -> None:
    try:
        _settle(session, transaction)
    finally:
        if transaction.parent is None:
            sqlalchemy_waits.after_end(session)


def _settle(session: Session, transaction: SessionTransaction) -> None:
    by_transaction: dict[SessionTransaction | None, list[_Waiting]] = session.info.get(__name__, {})
    waiting = by_transaction.pop(transaction, [])
    if transaction not in _committed:
        if transaction.nested:
            # A rollback of the outer transaction closes its savepoints without an `after_rollback` event.
            _unwatch(waiting)
        elif session in _have_committed:
            _report_missing_commit(waiting)
        return
    if transaction.nested:
        if waiting:
            by_transaction.setdefault(_innermost(session), []).extend(waiting)
        # If the outermost transaction commits with this savepoint open, its own event has already passed.
        _write_before_commit(session)
    elif waiting:
        _unwatch(waiting)
        _write(session, transaction, waiting)
        _send(session, waiting)


event.listen(Session, "before_commit", _before_commit, insert=True)
event.listen(Session, "after_commit", _after_commit)
event.listen(Session, "after_rollback", _after_rollback)
event.listen(Session, "after_transaction_end", _after_end)
sqlalchemy_transactions.follow_sessions()
if "batchq.testing.harness" in sys.modules:
    # A harness that began before SQLAlchemy was imported cannot add these listeners later, inside a commit.
    sqlalchemy_transactions.listen()


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


def _send(session: Session, waiting: list[_Waiting]) -> None:
    """Send the jobs in their order among those of plain `enqueue`. Try all, and then raise the first error."""
    for one in waiting:
        one.job.end_wait()
    steps: list[Callable[[], None]] = []
    wanted = (one for one in waiting if one.job.jobs)
    for (n_earlier, _), group in groupby(
        wanted, lambda one: (one.n_earlier, one.table and (one.table.bind, one.job.producer))
    ):
        steps.append(partial(sqlalchemy_waits.send_first, session, n_earlier))
        steps.append(partial(_send_group, session, list(group)))
    errors: list[Exception] = []
    for step in steps:
        try:
            step()
        except Exception as error:  # noqa: BLE001 - raised below
            errors.append(error)
    if errors:
        raise errors[0]


def _send_group(session: Session, group: list[_Waiting]) -> None:
    """Send jobs whose rows are in the same table, or that have none."""
    calls = [one.job for one in group]
    entries = [one.entry for one in group if one.entry]
    run = partial(sqlalchemy_waits.run_blocking, session, calls)
    if (table := group[0].table) is None:
        run(partial(send_all, calls, _send_without_row))
    elif isinstance(table.bind, Connection) and table.bind.in_transaction():
        # The session joined a transaction that is still open. A pool sends the rows after its commit.
        for entry in entries:
            entry.deferred.leave_in_outbox(partial(table.may_have, entry.row.call_key))
    else:
        sender.send(table, entries, run)


def _send_without_row(call: DeferredCall[Any]) -> None:
    if call.waits_in_outbox:
        sender.write_and_send(None, call)
    else:
        call.send()


def _tables_of(producer: Producer) -> list[EngineTable]:
    return [table for table in outbox.tables_of(producer) if isinstance(table, EngineTable)]
