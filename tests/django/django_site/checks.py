"""Tests of the task backend and on-commit enqueueing, run by Django's test runner."""

import json
from contextlib import ExitStack
from datetime import datetime, timedelta

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase, override_settings
from django.utils import timezone
from django.utils.safestring import mark_safe

from batchq.django import app
from batchq.django.backend import BatchqBackend
from batchq.django.tasks_api import exceptions

from . import tasks


class OnCommit(TransactionTestCase):
    databases = "__all__"

    def test_a_job_waits_for_every_open_transaction(self):
        self.enterContext(app.testing())
        for aliases in ["orders"], ["orders", "default"], ["default", "orders"]:
            for rolled_back in *aliases, None:
                with ExitStack() as stack:
                    for alias in aliases:
                        stack.enter_context(transaction.atomic(using=alias))
                        stack.callback(lambda: self.assertEqual(list(app.jobs()), []))  # noqa: PT009
                    ref = tasks.native.enqueue_on_commit(1)
                    if rolled_back:
                        transaction.set_rollback(True, using=rolled_back)
                assert ref.created == (rolled_back is None)
            assert app.purge(state="pending") == 1

    def test_only_committed_jobs_are_enqueued(self):
        self.enterContext(app.testing())
        with transaction.atomic():
            value = ["kept"]
            ref = tasks.native.options(priority=3).enqueue_on_commit(value)
            value.clear()
            with transaction.atomic():
                tasks.native.enqueue_on_commit("rolled back")
                transaction.set_rollback(True)
            with pytest.raises(TypeError, match="missing"):
                tasks.native.enqueue_on_commit()
            assert list(app.jobs()) == []
        assert [(job.id, job.args, job.priority) for job in app.jobs()] == [(ref.id, [["kept"]], 3)]
        assert tasks.native.enqueue_on_commit("no transaction").created


class TasksInTransactions(TransactionTestCase):
    def setUp(self):
        app.registry.reported.clear()
        self.seen = []
        for signal in tasks.signals.task_enqueued, tasks.signals.task_started:
            signal.connect(self.receive)
            self.addCleanup(signal.disconnect, self.receive)

    def receive(self, task_result, **kwargs):
        self.seen.append((task_result.status, app.get(task_result.id).args))

    def backend(self, value):
        return BatchqBackend("default", {"OPTIONS": {"ENQUEUE_ON_COMMIT": value}})

    def test_tasks_and_their_signals_wait_for_the_commit(self):
        backend = self.backend(True)
        for enqueue in backend.enqueue, async_to_sync(backend.aenqueue):
            self.seen.clear()
            with transaction.atomic():
                result = enqueue(tasks.add, [1, 2], {})
                with transaction.atomic():
                    enqueue(tasks.add, [3, 4], {})
                    transaction.set_rollback(True)
                assert list(app.jobs()) == self.seen == []
            assert self.seen == [("READY", [1, 2])]
            assert backend.get_result(result.id).args == [1, 2]
            enqueue(tasks.add, [5, 6], {})
            assert app.purge(state="pending") == 2

    def test_an_inline_task_starts_after_the_commit_and_its_signal(self):
        with app.testing(inline=True), transaction.atomic():
            self.backend(True).enqueue(tasks.add, [1, 2], {})
            assert self.seen == []
        assert self.seen == [("READY", [1, 2]), ("RUNNING", [1, 2])]

    def test_a_task_waits_for_the_commit_unless_the_option_is_false(self):
        self.enterContext(app.testing())
        with transaction.atomic():
            assert app.get(self.backend(False).enqueue(tasks.add, [1, 2], {}).id)
            result = tasks.add.enqueue(1, 2)
            assert app.get(result.id) is None
        assert app.get(result.id)

    def test_the_option_must_be_a_boolean(self):
        with pytest.raises(ImproperlyConfigured, match="True or False"):
            self.backend("false")


class Backend(TestCase):
    def setUp(self):
        self.jobs = self.enterContext(app.testing())
        self.seen = []
        for signal in tasks.signals.task_enqueued, tasks.signals.task_started, tasks.signals.task_finished:
            self.connect(signal, lambda task_result, **kwargs: self.seen.append(task_result.status))

    def connect(self, signal, receiver):
        signal.connect(receiver, BatchqBackend, weak=False)
        self.addCleanup(signal.disconnect, receiver, BatchqBackend)

    def finish(self, result):
        self.jobs.run_for(60)
        result.refresh()
        return result

    def test_successful_task_reports_its_result_and_signals(self):
        result = tasks.echo.enqueue((1, b"text", mark_safe("<b>")))
        assert (result.status, result.attempts, result.started_at) == ("READY", 0, None)
        assert self.finish(result).return_value == [1, "text", "<b>"]
        assert result.started_at == result.last_attempted_at <= result.finished_at
        assert (result.worker_ids, self.seen) == (["testing-0"], ["READY", "RUNNING", "SUCCESSFUL"])

    def test_async_task_returns_its_result(self):
        assert self.finish(async_to_sync(tasks.add.aenqueue)(1, b=2)).return_value == 3
        assert self.seen == ["READY", "RUNNING", "SUCCESSFUL"]

    def test_async_queries_see_the_transaction_of_the_test(self):
        with connection.cursor() as cursor:
            cursor.execute("create table uncommitted as select 1")
        assert self.finish(tasks.query.enqueue()).return_value == 1
        assert tasks.wrapped_query.enqueue().result() == 1

    def test_a_failure_is_not_retried_by_default(self):
        [error] = self.finish(tasks.parse.enqueue("{")).errors
        assert error.exception_class is json.JSONDecodeError
        assert "json.loads(text)" in error.traceback
        assert self.seen == ["READY", "RUNNING", "FAILED"]

    def test_retried_task_sees_its_attempt_in_the_context(self):
        result = self.finish(tasks.flaky.using(priority=7).enqueue())
        assert (result.return_value, result.attempts) == ([2, result.id, 7], 2)
        assert [error.exception_class for error in result.errors] == [KeyError]
        assert self.seen == ["READY", "RUNNING", "RUNNING", "SUCCESSFUL"]

    def test_an_unstorable_result_is_not_retried(self):
        result = self.finish(tasks.unstorable.enqueue())
        assert [error.exception_class for error in result.errors] == [TypeError]
        result = self.finish(tasks.echo.enqueue("x" * 100_000))
        assert [error.exception_class for error in result.errors] == [ValueError]
        assert self.seen == ["READY", "RUNNING", "FAILED"] * 2

    def test_djangos_log_has_the_exception(self):
        with self.assertLogs(tasks.api.__name__, "ERROR") as logs:
            result = self.finish(tasks.parse.enqueue("{"))
        assert [record.exc_info[0] for record in logs.records] == [json.JSONDecodeError]
        assert result.enqueued_at <= result.started_at <= result.finished_at

    def test_a_stored_result_equals_the_one_that_enqueue_returned(self):
        for task in tasks.echo, tasks.echo.using(run_after=timezone.now(), priority=2):
            result = task.enqueue({1: (2,)})
            assert task.get_result(result.id) == result

    def test_tasks_follow_priority_and_run_after(self):
        later = self.jobs.clock.now_us() / 1e6 + 60
        aware = tasks.echo.using(run_after=datetime.fromtimestamp(later, timezone.get_fixed_timezone(90))).enqueue(0)
        with self.settings(USE_TZ=False):
            naive = tasks.echo.using(run_after=datetime.fromtimestamp(later) + timedelta(seconds=1)).enqueue(0)
        low, high = (tasks.echo.using(priority=priority).enqueue(0) for priority in (-100, 100))
        assert [ran.id for ran in self.jobs.run_for(59)] == [high.id, low.id]
        assert [ran.id for ran in self.jobs.run_for(3)] == [aware.id, naive.id]

    def test_a_broken_receiver_does_not_fail_the_task(self):
        self.connect(tasks.signals.task_finished, lambda **kwargs: 1 / 0)
        assert self.finish(tasks.echo.enqueue(1)).return_value == 1

    def test_unknown_or_mismatched_result_id_raises(self):
        for result_id in "missing", "", "a b", None, tasks.native.enqueue(1).id:
            with pytest.raises(exceptions.TaskResultDoesNotExist):
                tasks.echo.get_result(result_id)
        with pytest.raises(exceptions.TaskResultMismatch):
            tasks.add.get_result(tasks.echo.enqueue(1).id)

    def test_unknown_backend_option_is_refused(self):
        with pytest.raises(ImproperlyConfigured, match="Unknown option URL"):
            BatchqBackend("default", {"OPTIONS": {"URL": "memory:"}})

    def test_the_harness_keeps_the_tests_transaction(self):
        connection.cursor().execute("create table uncommitted (id int)")
        with self.captureOnCommitCallbacks(execute=True):
            tasks.native.enqueue_on_commit(1)
        tasks.parse.enqueue("{")
        assert len(self.jobs.run_pending()) == 2
        assert "uncommitted" in connection.introspection.table_names()

    def test_call_command_raises_on_failure(self):
        with pytest.raises(CommandError, match="code 2"):
            call_command("batchq", "status", "--no-such-option")


class AsyncTests(TestCase):
    """Django runs these in an event loop in another thread. The test's transaction belongs to the main thread."""

    def setUp(self):
        connection.cursor().execute("create table uncommitted as select 1")

    async def test_awaited_calls_use_the_connection_of_the_test(self):
        async with app.testing(inline=True, raises=True):
            for handler in tasks.plain_query, tasks.async_query, tasks.wrapped_query, tasks.bridged_query:
                assert (await handler.aenqueue()).get().result == 1
            result = await tasks.query.aenqueue()
            await result.arefresh()
            assert result.return_value == 1

    async def test_blocking_calls_use_the_connection_of_the_test(self):
        await tasks.count_rows()
        with app.testing(raises=True):
            for handler in tasks.plain_query, tasks.async_query, tasks.wrapped_query, tasks.bridged_query:
                assert handler.enqueue().result() == 1


class Eager(TestCase):
    @override_settings(BATCHQ={"EAGER": True, "URL": "memory:"})
    def test_a_task_has_finished_when_enqueue_returns(self):
        with self.assertLogs(tasks.api.__name__, "DEBUG") as logs:
            assert tasks.flaky.enqueue().attempts == 2
        assert "enqueued" in logs.output[0]
        call_command("batchq", "config")
        assert async_to_sync(tasks.add.aenqueue)(1, 2).return_value == 3

    @override_settings(BATCHQ={"EAGER": True, "URL": "memory:", "BLOBS": "."})
    def test_arguments_do_not_go_to_blobs(self):
        with self.assertRaisesMessage(Exception, "max_payload"):
            tasks.add.enqueue("x" * (2 << 20), "")


class Checkpoints(TransactionTestCase):
    def setUp(self):
        self.jobs = self.enterContext(app.testing())
        connection.cursor().execute("create table items (number int)")
        self.addCleanup(lambda: connection.cursor().execute("drop table items"))

    def rows(self):
        return [number for [number] in connection.cursor().execute("select * from items").fetchall()]

    def test_rollback_discards_its_checkpoints(self):
        ref = tasks.backfill.enqueue(per_transaction=2, fail_at=3)
        self.jobs.run_pending()
        assert (ref.get().cursor, self.rows()) == (2, [0, 1])
        self.jobs.run_for(60)
        assert self.rows() == [0, 1, 2, 3]

    def test_stopping_at_checkpoints_loses_no_rows(self):
        self.jobs.yield_at_checkpoints = True
        for per_transaction, attempts in (1, 4), (4, 1):
            connection.cursor().execute("delete from items")
            tasks.backfill.enqueue(per_transaction)
            assert (len(self.jobs.run_pending()), self.rows()) == (attempts, [0, 1, 2, 3])


class CheckpointsInTheTransactionOfATest(Checkpoints, TestCase):
    pass
