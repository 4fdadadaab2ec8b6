"""Runs with django-tenants, a connection pool and a read replica on PostgreSQL. See test_django.py."""

from math import inf
from unittest import mock

import django

django.setup()

from django.core.management import call_command  # noqa: E402
from django.db import connection, connections, transaction  # noqa: E402
from django.http import HttpResponse  # noqa: E402
from django.test import Client  # noqa: E402
from django.test.utils import CaptureQueriesContext  # noqa: E402
from django.urls import path  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402

from batchq.core.util.clock import SYSTEM  # noqa: E402
from batchq.django import app  # noqa: E402
from batchq.features.outbox import sender, tables_of  # noqa: E402
from batchq.features.outbox.location import result_of, start_query  # noqa: E402
from batchq.features.outbox.relay import Transfer  # noqa: E402


@app.job
def record(value):
    pass


def query(sql, alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else None


def add_order(request=None, sql="INSERT INTO orders DEFAULT VALUES"):
    query("SELECT 1", "replica")
    record.enqueue_on_commit(1)
    query(sql)
    return HttpResponse()


urlpatterns = [path("", add_order)]


def relay(table):
    assert table.connection.pool is None
    return Transfer(lambda: app.store, app.settings, SYSTEM).run(table, 2**62, inf)


def check(action):
    """Check that a producer sends its job, and that the relay sends the job of one that dies."""
    before = app.store.stats("default").totals["enqueued"]
    action()
    assert app.store.stats("default").totals["enqueued"] == before + 1
    with mock.patch.object(sender, "send"):
        action()
    assert app.store.stats("default").totals["enqueued"] == before + 1
    assert result_of(start_query(tables_of(app.producer)[0], relay), 60) == 1


def in_tenant():
    with schema_context("acme"), transaction.atomic():
        add_order()


def leaving_the_tenant_before_the_commit():
    with transaction.atomic(), schema_context("acme"):
        add_order()


def request():
    with schema_context("acme"):
        assert Client().get("/").status_code == 200


def writing_through_a_function():
    with schema_context("acme"), transaction.atomic("replica"):
        with transaction.atomic():
            add_order(sql="SELECT add()")
        assert query("SELECT COUNT(*) FROM public.batchq_outbox") == [(1,)]


if __name__ == "__main__":
    call_command("migrate_schemas", "--shared", verbosity=0)
    query("CREATE SCHEMA acme")
    query("CREATE TABLE acme.orders (id serial)")
    query("CREATE FUNCTION acme.add() RETURNS void LANGUAGE sql AS 'INSERT INTO acme.orders DEFAULT VALUES'")
    # As if batchq.django were in TENANT_APPS too.
    query("CREATE TABLE acme.batchq_outbox (LIKE public.batchq_outbox INCLUDING ALL)")
    for one in (in_tenant, leaving_the_tenant_before_the_commit, request, writing_through_a_function):
        check(one)
    with CaptureQueriesContext(connection) as queries, transaction.atomic():
        query("SELECT acme.add()")
        record.enqueue_on_commit(1)
    # The database's default is SERIALIZABLE. The SELECT and the DELETE lower it.
    assert sum("READ COMMITTED" in one["sql"] for one in queries) == 2
    print("checked")
