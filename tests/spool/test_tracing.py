"""Tracers such as ddtrace replace `sqlite3.connect`. Their wrappers must not get the spool's connections."""

import sqlite3
from unittest.mock import Mock

from batchq import App


def test_store_does_not_use_a_wrapped_connect_function(spool, monkeypatch):
    traced = Mock(wraps=sqlite3.connect, __wrapped__=sqlite3.connect)
    monkeypatch.setattr(sqlite3, "connect", traced)
    with App(f"spool:{spool}") as app:
        ref = app.enqueue("work")
        assert [job.id for job in app.jobs()] == [ref.id]
    traced.assert_not_called()
