"""A Django project with a schema for each tenant. `test_django_database` runs it, with the PG variables."""

import os
import tempfile
from pathlib import Path

import django
import pytest
from django.conf import settings

settings.configure(
    DATABASES={"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": os.environ["PGDATABASE"]}},
    SHARED_APPS=["django.contrib.contenttypes"],
    TENANT_APPS=["django.contrib.contenttypes"],
    INSTALLED_APPS=["django.contrib.contenttypes"],
    DATABASE_ROUTERS=["django_tenants.routers.TenantSyncRouter"],
    TENANT_MODEL="contenttypes.ContentType",
)
django.setup()

from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation  # noqa: E402
from django.contrib.contenttypes.models import ContentType  # noqa: E402
from django.db import connection, models, transaction  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402

from batchq import App, ConfigError, tables  # noqa: E402


class Note(models.Model):
    content_type = models.ForeignKey(ContentType, models.CASCADE)
    object_id = models.TextField()
    subject = GenericForeignKey()

    class Meta:
        app_label = "shop"


class Item(models.Model):
    sku = models.TextField(unique=True)
    notes = GenericRelation(Note)

    class Meta:
        app_label = "shop"


class Group(models.Model):
    number = models.IntegerField(primary_key=True)
    parent = models.ForeignKey("self", models.PROTECT, null=True)

    class Meta:
        app_label = "shop"


def each_tenants_rows_reach_its_schema():
    for tenant in TENANTS:
        with schema_context(tenant):
            items.enqueue(sku=f"of {tenant}")
            jobs.run_pending()
    for tenant in TENANTS:
        with schema_context(tenant):
            assert [item.sku for item in Item.objects.all()] == [f"of {tenant}"]


def generic_relation_keeps_its_record():
    Item.objects.create(sku="tea").notes.create()
    Item.objects.create(sku="jam")
    items.delete.enqueue(sku="tea")
    items.delete.enqueue(sku="jam")
    jobs.run_pending()
    [dead] = app.jobs(state="dead")
    assert "records of shop.Note refer to it" in dead.errors[0]["error"]
    assert [item.sku for item in Item.objects.filter(sku__in=["tea", "jam"])] == ["tea"]


def tree_in_the_applications_transaction_loses_only_its_orphan():
    with transaction.atomic(), app.immediately():
        for number, parent in [(1, 2), (3, 9), (2, None)]:
            groups.enqueue(number=number, parent_id=parent)
        jobs.run_for("30s")
        assert sorted(Group.objects.values_list("number", flat=True)) == [1, 2]
        # The constraint is still deferred.
        Group.objects.create(number=4, parent_id=5)
        Group.objects.create(number=5)


def header_that_names_a_foreign_key_is_not_even_ignored():
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "groups.csv")).write_text("Number,Parent\n7,1\n")
        for ignore_extra in (False, True):
            with pytest.raises(ConfigError, match="Parent may hold codes"):
                app.import_file(path, groups, ignore_extra=ignore_extra)


def read_only_connection_is_replaced():
    connection.cursor().execute("SET default_transaction_read_only = on")
    items.enqueue(sku="rye")
    jobs.run_for("11s")
    assert Item.objects.filter(sku="rye").exists()


if __name__ == "__main__":
    TENANTS = ("acme", "bolt")
    for name in TENANTS:
        connection.cursor().execute(f"CREATE SCHEMA {name}")
        with schema_context(name), connection.schema_editor() as editor:
            for model in (ContentType, Item, Note, Group):
                editor.create_model(model)
    app = App()
    items = tables.register(app, Item, key="sku", where={})
    groups = tables.register(app, Group)
    with app.testing() as jobs:
        each_tenants_rows_reach_its_schema()
        with schema_context("acme"):
            generic_relation_keeps_its_record()
            tree_in_the_applications_transaction_loses_only_its_orphan()
            header_that_names_a_foreign_key_is_not_even_ignored()
            read_only_connection_is_replaced()
    print("checked")
