"""Plain `enqueue` in transactions, without an OUTBOX setting. This runs under Django's test runner: test_django.py."""

# ruff: noqa: PT027

import asyncio
import contextlib
import itertools
import random
import sys
import threading
import warnings
from math import inf
from pathlib import Path
from unittest import mock

from asgiref.sync import async_to_sync, sync_to_async
from django.db import IntegrityError, connection, connections, transaction
from django.db.transaction import atomic
from django.test import TestCase, TransactionTestCase
from django.test.utils import CaptureQueriesContext

from batchq import ConfigError, QueueFull, StoreUnavailable
from batchq.core.util.clock import SYSTEM
from batchq.django import app
from batchq.django.models import OutboxRow
from batchq.features.outbox import sender, tables_of
from batchq.features.outbox.relay import Transfer
from batchq.features.outbox.table import OutboxTable

OPTIONS = [
    {},
    {"sequence": "a"},
    {"expires": "1h"},
    {"delay": 60},
    {"debounce": 60},
    {"unique": True},
    {"job_id": "a"},
    {"queue": "full"},
]


@app.job(result=True)
def mail(value):
    return value


def write(alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute("INSERT INTO batchq_outbox (call_key, queue, batch, body, created_ms) VALUES ('x','','','',0)")
        cursor.execute("DELETE FROM batchq_outbox WHERE call_key = 'x'")


@contextlib.contextmanager
def failing(alias="default"):
    with contextlib.suppress(LookupError), atomic(alias):
        yield
        raise LookupError


def stored():
    return [job.args[0] for job in app.jobs()]


def relay():
    return Transfer(lambda: app.store, app.settings, SYSTEM).run(tables_of(app.producer)[0], 2**62, inf)


class Transactions(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        app.close()
        self.warnings = self.enterContext(warnings.catch_warnings(record=True))
        warnings.simplefilter("always")

    def test_jobs_are_sent_in_the_order_of_the_commit_hooks(self):
        seen = []
        with atomic():
            write()
            for number in (0, 2):
                mail.enqueue(number)
                mail.enqueue_on_commit(number + 1)
                transaction.on_commit(lambda: seen.append(stored()))
            mail.enqueue(4)
        assert [*seen, stored()] == [[0, 1], [0, 1, 2, 3], [0, 1, 2, 3, 4]]

    def check_follows(self, enqueue, count=1):
        app.close()
        self.warnings.clear()
        with failing():
            write()
            enqueue()
        assert stored() == []
        assert {(one.filename, "app.immediately()" in str(one.message)) for one in self.warnings} == {(__file__, True)}
        with atomic():
            write()
            enqueue()
            assert stored() == []
        assert (len(stored()), OutboxRow.objects.count()) == (count, 0)

    def test_job_exists_only_after_a_commit_whatever_its_options(self):
        for options in OPTIONS:
            with self.subTest(options):
                self.check_follows(lambda options=options: mail.options(**options).enqueue(1))

    def test_each_way_to_enqueue_follows_the_transaction(self):
        def workflow():
            with app.workflow() as flow:
                flow.add(mail, 1)
            assert flow.created

        self.check_follows(lambda: app.enqueue("mail", [1]))
        self.check_follows(lambda: mail.enqueue_in("1h", 1))
        self.check_follows(lambda: mail.enqueue_many((n,) for n in range(1000)), 1000)
        self.check_follows(lambda: async_to_sync(mail.aenqueue)(1))
        self.check_follows(lambda: async_to_sync(mail.aenqueue_many)([(1,), (2,)]), 2)
        self.check_follows(workflow)

    def test_workflow_is_refused_before_the_commit_while_the_store_is_down(self):
        with atomic(), mock.patch.object(type(app.store), "now_ms", side_effect=StoreUnavailable("down")):
            write()
            with self.assertRaises(StoreUnavailable), app.workflow() as flow:
                flow.add(mail, 1)
        assert (stored(), flow.created, self.warnings) == ([], False, [])

    def test_each_discarded_job_is_logged_with_its_line(self):
        with self.assertLogs("batchq", "WARNING") as logs:
            for _ in range(2):
                with failing():
                    ref, line = mail.enqueue(1), sys._getframe().f_lineno
        assert [record.batchq["line"] for record in logs.records] == [f"{__file__}:{line}"] * 2
        assert ([one.lineno for one in self.warnings], ref.created) == ([line] * 2, False)

    def test_enqueue_on_commit_discards_without_a_warning(self):
        with self.assertNoLogs("batchq", "WARNING"), failing():
            mail.enqueue_on_commit(1)
        assert (stored(), self.warnings) == ([], [])

    def test_connection_that_is_closed_in_the_transaction_discards_with_a_warning(self):
        if connection.vendor != "sqlite":  # Django does not close a database that is in memory.
            with atomic():
                mail.enqueue(1)
                connection.close()
            assert (stored(), len(self.warnings)) == ([], 1)

    def test_notice_of_a_failure_is_sent_at_once(self):
        with failing(), app.immediately():
            mail.enqueue("notice")
        with atomic():
            mail.enqueue("dry run")
            transaction.set_rollback(True)
            mail.enqueue("error handler")
        assert stored() == ["notice", "error handler"]

    def test_failed_transaction_refuses_a_job(self):
        with atomic():
            OutboxRow.objects.create(pk=1, body=b"", created_ms=1)
            with contextlib.suppress(IntegrityError):
                OutboxRow.objects.create(pk=1, body=b"", created_ms=1)
            with self.assertRaisesRegex(ConfigError, "has failed.*immediately"):
                mail.enqueue(1)

    def test_savepoint_takes_only_its_own_jobs(self):
        with atomic():
            write()
            mail.enqueue("before")
            with failing():
                mail.enqueue("block")
            savepoint = transaction.savepoint()
            mail.enqueue("manual")
            transaction.savepoint_rollback(savepoint)
            with atomic():
                mail.enqueue("released")
        assert (stored(), len(self.warnings)) == (["before", "released"], 2)

    def test_manual_transaction_counts_once_it_has_changes(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        mail.enqueue("unchanged")
        for value, end in (("rolled back", transaction.rollback), ("committed", transaction.commit)):
            write()
            mail.enqueue(value)
            assert stored() == ["unchanged"]
            end()
        assert (stored(), transaction.get_autocommit()) == (["unchanged", "committed"], False)

    def test_job_waits_for_all_databases(self):
        with failing("orders"), atomic():
            _ = write(), write("orders"), mail.enqueue("partly rolled back")
        with failing("orders"), atomic():
            _ = write(), mail.enqueue("all changes committed")
        with atomic("orders"):
            with atomic():
                _ = write(), write("orders"), mail.enqueue("committed")
            assert stored() == ["all changes committed"]
        assert (stored(), OutboxRow.objects.count()) == (["all changes committed", "committed"], 0)

    def test_callback_that_raises_loses_no_job(self):
        with self.assertRaises(ZeroDivisionError), atomic():
            transaction.on_commit(lambda: 1 / 0)
            _ = write(), mail.enqueue(1)
        assert stored() == [1]

    def test_pages_survive_an_outage_and_are_stored_once(self):
        down = mock.patch.object(type(app.store), "enqueue", side_effect=StoreUnavailable("down"))
        with self.assertLogs("batchq", "WARNING"), down, atomic():
            write()
            result = mail.enqueue_many((n,) for n in range(1000))
        rows = list(OutboxRow.objects.all())
        assert (len(rows), result.spooled, relay()) == (3, 1000, 3)
        OutboxRow.objects.bulk_create(rows)
        assert (relay(), stored()) == (3, list(range(1000)))

    def test_many_jobs_share_the_queries_of_their_commit(self):
        with atomic():
            _ = write(), mail.enqueue(0)
        with CaptureQueriesContext(connection) as queries, atomic():
            write()
            _ = [mail.enqueue(n) for n in range(50)], mail.enqueue_many((n,) for n in range(1000))
        assert sum("batchq_outbox" in query["sql"] for query in queries) == 2 + 2

    def test_without_the_table_a_job_still_waits(self):
        [table] = tables_of(app.producer)
        sender.warn_of_missing_table.cache_clear()
        with self.assertLogs("batchq", "WARNING") as logs, mock.patch.object(table, "is_usable", return_value=False):
            self.check_follows(lambda: mail.enqueue(1))
        assert "outbox_missing" in logs.output[-1]

    def test_full_queue_refuses_the_call_and_never_the_commit(self):
        full = mail.options(queue="full", when_full="raise")
        with atomic():
            _ = write(), full.enqueue("accepted")
            with app.immediately():
                full.enqueue("earlier")
            with self.assertRaises(QueueFull):
                full.enqueue("refused")
        assert stored() == ["earlier", "accepted"]

    def test_answer_that_needs_the_store_is_refused_until_the_commit(self):
        unique, given = mail.options(unique="key"), mail.options(job_id="given")
        holder = unique.enqueue(0)
        with atomic():
            write()
            plain, duplicate, named = mail.enqueue(1), unique.enqueue(2), given.enqueue(3)
            many = mail.enqueue_many([(4,), (4,)], job_id=lambda item: item[0], ids=True)
            with app.workflow(idempotency_key="key") as flow:
                flow.add(mail, 5)
            assert (plain.created, plain.status(), named.id, len(many), many.ids) == (
                True,
                None,
                "given",
                2,
                ("4", "4"),
            )
            for owner, name in ((duplicate, "id"), (named, "created"), (many, "created"), (flow, "created")):
                with self.assertRaisesRegex(ConfigError, "only after its transaction"):
                    getattr(owner, name)
        assert (duplicate.id, duplicate.created, named.created, flow.created) == (holder.id, False, True, True)
        assert (many.created, many.known) == (1, 1)

    def test_wait_sends_the_jobs_only_if_nothing_is_changed(self):
        def batch():
            with app.batch() as one:
                mail.enqueue(1)
            return one.wait(timeout=5).completed

        waits = [
            lambda: mail.options(unique=True).enqueue(1).result(timeout=5),
            lambda: app.ref(mail.enqueue(1).id).result(timeout=5),
            lambda: async_to_sync(mail.enqueue(1).aresult)(timeout=5),
            batch,
        ]
        with app.testing(inline=True):
            for wait in waits:
                with atomic():
                    assert wait() == 1
                    write()
                    with self.assertRaisesRegex(ConfigError, "only after its transaction.*immediately"):
                        wait()

    def test_cancelled_job_is_not_sent(self):
        with atomic():
            write()
            twice = [mail.options(job_id="twice").enqueue("twice") for _ in range(2)]
            many = mail.enqueue_many([(0,), (1,), (2,)], ids=True)
            assert app.cancel([many.ids[1], "twice", "other"]) == ["cancelled", "cancelled", "unknown"]
        assert (stored(), many.created, twice[0].created, self.warnings) == ([0, 2], 2, False, [])

    def test_batch_closes_at_the_commit(self):
        for close_by_hand in (False, True):
            with atomic():
                write()
                with app.batch() as batch:
                    mail.enqueue_many([(1,), (2,)])
                    if close_by_hand:
                        batch.close()
                assert not batch.progress().closed
            assert (batch.progress().closed, batch.progress().total) == (True, 2)

    def test_random_blocks_and_crashes_store_exactly_the_committed_jobs(self):
        """A crash is an end of the transaction after which the process does no more, or only sends its jobs."""
        numbers = itertools.count()

        def block(rng, depth):
            """Return the jobs that the block keeps."""
            kept = []
            with contextlib.suppress(LookupError), atomic():
                write()
                for _ in range(rng.randint(1, 4)):
                    if depth < 3 and rng.random() < 0.4:
                        kept += block(rng, depth + 1)
                    else:
                        kept += (values := [next(numbers) for _ in range(rng.choice((1, 1, 3)))])
                        mail.options(**rng.choice(OPTIONS[:4])).enqueue_many((value,) for value in values)
                if rng.random() < 0.3:
                    kept = []
                    raise LookupError
            return kept

        expected = []
        for seed in range(60):
            rng = random.Random(seed)
            crash = rng.choice(
                [
                    contextlib.nullcontext(),
                    mock.patch.object(sender, "send_or_spool"),
                    mock.patch.object(OutboxTable, "delete", side_effect=OSError),
                ]
            )
            with crash, mock.patch("batchq.log.event"):
                expected += block(rng, 0)
            relay()
            assert sorted(stored()) == sorted(expected), seed
        assert len(expected) > 100

    def test_import_is_refused_after_a_change(self):
        Path("rows.csv").write_text("value\n1\n")
        with self.assertRaisesRegex(ConfigError, "An import cannot wait"), atomic():
            _ = write(), app.import_file("rows.csv", mail)
        assert stored() == []

    def test_async_view_without_a_transaction_does_not_wait_for_its_query(self):
        async def view():
            enqueued = threading.Event()
            query = asyncio.create_task(sync_to_async(enqueued.wait)(60))
            await asyncio.sleep(0)
            await mail.aenqueue(1)
            await mail.aenqueue_many([(2,)])
            enqueued.set()
            return await query

        connection.ensure_connection()
        assert (async_to_sync(view)(), stored()) == (True, [1, 2])


class InTestCase(TestCase):
    def test_the_outermost_block_counts_as_the_transaction(self):
        with app.testing(), self.captureOnCommitCallbacks() as callbacks:
            mail.enqueue("outside")
            with self.assertWarnsRegex(RuntimeWarning, "discarded a job of mail"), failing():
                mail.enqueue("rolled back")
            with atomic():
                with atomic():
                    mail.enqueue("committed")
                assert stored() == ["outside"]
            assert stored() == ["outside", "committed"]
        assert callbacks == []
