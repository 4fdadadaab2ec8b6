"""Random Django models for `twins`. `test_random_models` runs this, with a database in the PG variables.

Its arguments are the seeds.
"""

import os
import random
import sys
import tempfile
from datetime import time
from decimal import Decimal
from functools import partial
from pathlib import Path

import django
from django.conf import settings
from django.contrib.postgres.fields import ArrayField
from django.db import connection, models
from django.db.models.query_utils import DeferredAttribute

from batchq import App
from tests.support.postgres import Database
from tests.tables import twins
from tests.tables.shop import Shop
from tests.tables.twins import Kind, digest

DATABASE = Database(int(os.environ["PGPORT"]), os.environ["PGDATABASE"])
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": DATABASE.name}},
    TIME_ZONE="America/Chicago",
)
django.setup()

from django_countries.fields import CountryField  # noqa: E402
from phonenumber_field.modelfields import PhoneNumberField  # noqa: E402


class NullText(models.TextField):
    def from_db_value(self, value, *_):
        return value or ""

    def get_prep_value(self, value):
        return value or None


class Upper(models.TextField):
    def get_prep_value(self, value):
        return value and value.upper()


class Cents(models.IntegerField):
    def from_db_value(self, value, *_):
        return value and Decimal(value) / 100

    def get_prep_value(self, value):
        return value and int(value * 100)


class HashedOnSave(models.TextField):
    def pre_save(self, model_instance, add):
        return digest(super().pre_save(model_instance, add))


class Hashing(DeferredAttribute):
    def __set__(self, record, value):
        vars(record)[self.field.attname] = digest(value)


class HashedOnSet(models.TextField):
    descriptor_class = Hashing


class FirstLength(models.IntegerField):
    def pre_save(self, model_instance, add):
        return len(model_instance.title) if add else super().pre_save(model_instance, add)


KINDS = [
    Kind(models.TextField, twins.TEXTS),
    Kind(partial(models.CharField, max_length=20), twins.TEXTS),
    Kind(models.IntegerField, twins.NUMBERS),
    Kind(models.FloatField, [0.1, -2.5e-30, 1e22]),
    Kind(partial(models.DecimalField, max_digits=8, decimal_places=2), twins.AMOUNTS),
    Kind(models.BooleanField, [True, False]),
    Kind(models.DateField, twins.DAYS),
    Kind(models.DateTimeField, twins.MOMENTS),
    Kind(models.TimeField, [time(9, 30), time(0)]),
    Kind(models.DurationField, twins.SPANS),
    Kind(models.UUIDField, twins.UUIDS),
    Kind(models.JSONField, twins.OBJECTS),
    Kind(lambda **options: ArrayField(models.IntegerField(), **options), twins.ARRAYS),
    Kind(models.BinaryField, [b"\0a", b"z"]),
    Kind(models.GenericIPAddressField, ["192.0.2.1", "2001:db8::1"]),
    Kind(NullText, twins.TEXTS),
    Kind(CountryField, ["NZ", "DE"]),
    Kind(PhoneNumberField, ["+442079460000", "+44 20 7946 0001"], may_refuse=True),
    Kind(Upper, twins.TEXTS, may_refuse=True),
    Kind(Cents, twins.NUMBERS, may_refuse=True),
    Kind(HashedOnSave, twins.SECRETS, may_refuse=True),
    Kind(HashedOnSet, twins.SECRETS, may_refuse=True),
    Kind(FirstLength, [3, 10], may_refuse=True),
]


def random_options(draw, kind):
    # A date's default may be a time, whose day depends on the zone.
    value = twins.MOMENTS[0] if kind.make is models.DateField else draw.choice(kind.values)
    ways = [{"null": True}, {"default": lambda: value}, {"null": True, "default": lambda: value}]
    if not isinstance(value, list | dict):
        ways.append({"default": value})
    return draw.choice(ways)


def create(name, columns):
    members = {f"c{n}": kind.make(**options) for n, (kind, options) in enumerate(columns)}
    members |= {"k": models.IntegerField(primary_key=True), "title": models.TextField(), "__module__": __name__}
    members["Meta"] = type("Meta", (), {"app_label": "shop", "db_table": name})
    model = type(name, (models.Model,), members)
    with connection.schema_editor() as editor:
        editor.create_model(model)
    # No row could add a record whose value `pre_save` computes.
    if any(kind.make in (HashedOnSave, FirstLength) for kind, _ in columns):
        for k in range(twins.ROWS):
            model(k=k, title="tea").save()
    return model


def random_twins(draw, name):
    columns = [(kind, random_options(draw, kind)) for kind in draw.choices(KINDS, k=draw.randint(2, 5))]
    twin = create(f"{name}_twin", columns)

    def save(row):
        record = twin.objects.filter(k=row["k"]).first() or twin()
        for column, value in row.items():
            setattr(record, column, value)
        record.save()

    kinds = [kind._replace(values=[*kind.values, None]) if "null" in options else kind for kind, options in columns]
    return twins.Twins(name, create(name, columns), save, kinds)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, twins.connect(DATABASE) as plain:
        for seed in map(int, sys.argv[1:]):
            print(f"Seed {seed}", file=sys.stderr)
            draw, app = random.Random(seed), App()
            with app.testing() as jobs:
                shop = Shop(DATABASE, Path(folder), app, jobs)
                twins.compare_with_orm(shop, plain, draw, random_twins(draw, f"t{seed}"))
