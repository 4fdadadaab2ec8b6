"""Finds the database transactions that the calling code has open, and reports how they end."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from batchq.integrations import django, sqlalchemy


class AppTransaction(Protocol):
    """The work that an open transaction has done so far."""

    @property
    def is_committed(self) -> bool | None:
        """True after a commit, False after a rollback, and None until then."""
        ...


def open_transactions(on_commit: Callable[[], object]) -> list[AppTransaction]:
    """Return the running job's transactions. `on_commit` is called after each of Django's commits."""
    return [*django.open_transactions(on_commit), *sqlalchemy.open_transactions()]


def outcome_of(transactions: Iterable[AppTransaction]) -> bool | None:
    """Return True if all have committed, False if one was rolled back, and None otherwise."""
    outcomes = {one.is_committed for one in transactions}
    return False if False in outcomes else None if None in outcomes else True
