"""Runs under Django's test runner, with the databases "default", "orders" and "legacy". See test_django.py."""

import contextlib
from math import inf
from unittest import mock

from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connections, transaction
from django.test import TestCase, TransactionTestCase, override_settings

from batchq.core.util.clock import SYSTEM
from batchq.django import app
from batchq.django.models import OutboxRow
from batchq.features.outbox import sender, tables_of
from batchq.features.outbox.relay import Transfer
from batchq.features.outbox.table import OutboxTable

ran = []


@app.job
def record(value):
    ran.append(value)


@contextlib.contextmanager
def rolled_back(using="default"):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)


def write(alias):
    with connections[alias].cursor() as cursor:
        cursor.execute(
            "DELETE FROM batchq_outbox WHERE id = 0" if alias != "legacy" else "CREATE TABLE IF NOT EXISTS t (n)"
        )


def add_order(value):
    with transaction.atomic("orders"):
        write("orders")
        record.enqueue_on_commit(value)


def atomic_requests(alias):
    return mock.patch.dict(connections[alias].settings_dict, ATOMIC_REQUESTS=True)


def stored():
    jobs = sorted(app.jobs(queue="default"), key=lambda job: job.blocked)
    return [job.args[0] for job in jobs]


def rows():
    return [OutboxRow.objects.using(alias).count() for alias in ("default", "orders")]


def relay():
    tables = tables_of(app.producer)
    return sum(Transfer(lambda: app.store, app.settings, SYSTEM).run(table, 2**62, inf) for table in tables)


def skip_sending():
    """Simulate a process that dies between the commit and the send."""
    return mock.patch.object(sender, "send")


class Transactions(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        app.close()
        sender.warn_of_missing_table.cache_clear()

    def test_the_migration_matches_the_model(self):
        call_command("makemigrations", "batchq", "--check", "--dry-run", verbosity=0)

    def test_jobs_follow_their_transaction_and_savepoints(self):
        with rolled_back():
            record.enqueue_on_commit("rolled back")
        with transaction.atomic():
            first = record.enqueue_on_commit("first \N{PILE OF POO} 100%")
            with rolled_back():
                dropped = record.enqueue_on_commit("savepoint")
            with transaction.atomic():
                record.enqueue_on_commit("last")
            assert (rows(), stored(), first.created) == ([0, 0], [], True)
        assert (rows(), stored()) == ([0, 0], ["first \N{PILE OF POO} 100%", "last"])
        assert (first.created, first.spooled, dropped.created) == (True, False, False)

    def test_job_outside_a_transaction_does_not_overtake_an_unsent_row(self):
        with skip_sending(), transaction.atomic():
            record.options(sequence="a").enqueue_on_commit(1)
        record.options(sequence="a").enqueue_on_commit(2)
        assert (rows(), stored()) == ([0, 0], [1, 2])

    def test_a_callback_that_fails_loses_no_job(self):
        with contextlib.suppress(ZeroDivisionError), transaction.atomic("orders"):
            transaction.on_commit(lambda: 1 / 0, using="orders")
            record.enqueue_on_commit(1)
        assert (rows(), stored()) == ([0, 0], [1])

    def test_a_callback_that_fails_on_the_inner_database_loses_no_job(self):
        with transaction.atomic(), contextlib.suppress(ZeroDivisionError), transaction.atomic("orders"):
            transaction.on_commit(lambda: 1 / 0, using="orders")
            record.enqueue_on_commit(1)
            record.enqueue_on_commit(2)
        assert stored() == [1, 2]

    def test_the_row_is_in_the_changed_database_that_commits_last(self):
        with skip_sending():
            with transaction.atomic("orders"), transaction.atomic():
                record.enqueue_on_commit("orders")
                write("default")
                write("orders")
            assert rows() == [0, 1]
            with transaction.atomic(), transaction.atomic("legacy"), transaction.atomic("orders"):
                record.enqueue_on_commit("default")
        assert (rows(), relay(), stored()) == ([1, 1], 2, ["default", "orders"])

    def test_an_outer_transaction_without_changes_does_not_take_the_row(self):
        with skip_sending():
            for outer, inner in (("legacy", "default"), ("orders", "default"), ("default", "orders")):
                before = sum(rows())
                with transaction.atomic(outer):
                    with transaction.atomic(inner):
                        record.enqueue_on_commit(inner)
                        write(inner)
                    assert sum(rows()) == before + 1
        assert rows() == [2, 1]

    def test_the_job_waits_for_an_outer_transaction_that_has_changed_data(self):
        with transaction.atomic("legacy"):
            write("legacy")
            add_order(1)
            assert (relay(), stored()) == (0, [])
        assert stored() == [1]

    def test_an_outer_rollback_discards_a_row_that_is_committed(self):
        for outer in ("default", "legacy"):
            with rolled_back(outer):
                add_order("rolled back")
                write(outer)
            with transaction.atomic(outer):
                with rolled_back(outer):
                    add_order("savepoint")
                add_order(outer)
        assert (rows(), stored()) == ([0, 0], ["default", "legacy"])

    def test_an_outer_rollback_that_comes_too_late_is_logged(self):
        with self.assertLogs("batchq", "WARNING") as logs, rolled_back():
            add_order(1)
            assert relay() == 1
        assert ["outbox_not_discarded" in line for line in logs.output] == [True]

    def test_the_other_transaction_of_a_request_does_not_take_the_row(self):
        with atomic_requests("orders"), atomic_requests("legacy"):
            with skip_sending(), transaction.atomic("legacy"):
                write("legacy")
                add_order(1)
            # As when one of the application's commit hooks fails.
            with rolled_back("legacy"):
                add_order(2)
            with rolled_back("legacy"):
                write("legacy")
                add_order("undone")
        assert (relay(), stored()) == (2, [1, 2])

    def test_jobs_keep_their_order_when_an_inner_transaction_ends_between_them(self):
        with transaction.atomic():
            with transaction.atomic("orders"):
                record.options(sequence="a").enqueue_on_commit(1)
            record.options(sequence="a").enqueue_on_commit(2)
            write("default")
        assert (rows(), stored()) == ([0, 0], [1, 2])

    def test_a_row_that_cannot_be_written_rolls_its_transaction_back(self):
        broken = mock.patch.object(OutboxTable, "insert", side_effect=TimeoutError)
        with broken, self.assertRaises(TimeoutError), transaction.atomic("legacy"), transaction.atomic():  # noqa: PT027
            OutboxRow.objects.create(call_key="data", body=b"", created_ms=1)
            record.enqueue_on_commit(1)
        assert (rows(), stored()) == ([0, 0], [])

    def test_a_rollback_on_any_database_discards_the_job(self):
        with transaction.atomic(), rolled_back("orders"):
            record.enqueue_on_commit("inner")
        with rolled_back(), transaction.atomic("orders"):
            record.enqueue_on_commit("outer")
        with transaction.atomic(), transaction.atomic("orders"), rolled_back():
            record.enqueue_on_commit("savepoint")
        assert (rows(), stored()) == ([0, 0], [])

    def test_a_database_without_the_table_enqueues_directly_and_warns(self):
        with self.assertLogs("batchq", "WARNING") as logs, transaction.atomic("legacy"):
            record.enqueue_on_commit(1)
            write("legacy")
        assert (stored(), "outbox_missing" in logs.output[0]) == ([1], True)

    def test_an_outer_outbox_takes_the_row_of_a_database_without_one(self):
        with skip_sending(), transaction.atomic(), transaction.atomic("legacy"):
            write("legacy")
            record.enqueue_on_commit(1)
        assert (rows(), stored()) == ([1, 0], [])

    def test_the_setting_selects_databases(self):
        for value, expected in ((True, ["default", "orders"]), (["orders"], ["orders"]), (False, [])):
            with override_settings(BATCHQ={"OUTBOX": value}):
                assert [table.database for table in tables_of(app.producer)] == expected
        for value in ("yes", ["legacy"], [], 1):
            with override_settings(BATCHQ={"OUTBOX": value}), self.assertRaises(ImproperlyConfigured):  # noqa: PT027
                tables_of(app.producer)


class InTestCase(TestCase):
    def test_the_harness_runs_captured_jobs(self):
        with app.testing() as jobs:
            record.enqueue_on_commit("never committed")
            with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
                record.enqueue_on_commit("captured")
            jobs.run_pending()
        assert ran == ["captured"]
