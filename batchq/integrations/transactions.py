"""Finds the database transactions that the calling code has open, and reports how they end."""

from collections.abc import Callable, Iterable
from typing import Protocol

from batchq.integrations import django, sqlalchemy_transactions


class AppTransaction(Protocol):
    """The work that an open transaction has done so far."""

    @property
    def is_committed(self) -> bool | None:
        """True after a commit, False after a rollback, and None until then."""
        ...

    @property
    def may_outlast_job(self) -> bool:
        """Whether it began outside the job, so that the end of the attempt need not roll it back."""
        ...

    @property
    def step(self) -> object:
        """The key of the durable step that began it, if no other code has used it. Otherwise None."""
        ...


def open_transactions(on_commit: Callable[[], object], is_left_open: Callable[[], bool]) -> list[AppTransaction]:
    """Return the running job's transactions. `on_commit` is called after each of Django's commits.

    Once `is_left_open` returns True, a transaction that may outlast the job and is still open counts as committed.
    """
    return [*django.open_transactions(on_commit), *sqlalchemy_transactions.open_transactions(is_left_open)]


def outcome_of(transactions: Iterable[AppTransaction]) -> bool | None:
    """Return True if all have committed, False if one was rolled back, and None otherwise."""
    outcomes = {one.is_committed for one in transactions}
    if False in outcomes:
        return False
    if None in outcomes:
        return None
    return True


def editors_of(changes: AppTransaction) -> set[object]:
    """Return the keys of the steps that have added or edited SQLAlchemy objects in a transaction."""
    if not isinstance(changes, sqlalchemy_transactions.Changes):
        return set()
    return changes.transaction.editors


def may_have_edited(step: object, changes: AppTransaction) -> bool:
    """Return whether a step that has just run may have added, edited or deleted objects in a transaction."""
    editors = editors_of(changes)
    if sqlalchemy_transactions.ANY_STEP in editors:
        editors.add(step)
    return step in editors
