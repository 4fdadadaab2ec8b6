"""Tasks and handlers of the test project."""

import asyncio
import json
import os
from importlib import import_module

from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.dispatch import receiver
from notes import note

from batchq import current_job
from batchq.django import app

api = import_module("django_tasks" if "django_tasks" in settings.INSTALLED_APPS else "django.tasks")
signals = import_module(f"{api.__name__}.signals")


@app.job
def native(value):
    pass


@api.task
def echo(value):
    return value


@api.task
async def add(a, b):
    await asyncio.sleep(0)
    return a + b


@sync_to_async
def count_rows():
    with connection.cursor() as cursor:
        return cursor.execute("select count(*) from uncommitted").fetchone()[0]


@api.task
async def query():
    return await count_rows()


@app.job(result=True)
def wrapped_query():
    return count_rows()


@app.job(result=True)
def plain_query():
    return count_rows.func()


@app.job(result=True)
async def async_query():
    return await count_rows()


@app.job(result=True)
def bridged_query():
    return async_to_sync(count_rows)()


@app.job
def backfill(per_transaction, fail_at=None):
    job = current_job()
    for first in range(job.cursor or 0, 4, per_transaction):
        with transaction.atomic():
            for number in range(first, first + per_transaction):
                assert (number, job.attempt) != (fail_at, 1)
                connection.cursor().execute("insert into items values (%s)", [number])
                job.checkpoint(number + 1)


@api.task
def parse(text):
    return json.loads(text)


@api.task(takes_context=True, max_attempts=3, backoff=[1])
def flaky(context):
    if context.attempt == 1:
        raise KeyError("first")
    return context.attempt, context.task_result.id, context.task_result.task.priority


@api.task(max_attempts=3)
def unstorable():
    return object()


@api.task(timeout=0.05)
async def hang():
    await asyncio.Event().wait()


@api.task
def crash():
    os._exit(9)


@receiver(signals.task_finished)
def finished(task_result, **kwargs):
    note(task_result.task.name, task_result.status, [error.exception_class_path for error in task_result.errors])
