"""An app whose handler has any parameters, and a worker in this process. Each deployment replaces the app."""

import enum
import functools
from dataclasses import replace
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Literal
from unittest import mock
from uuid import UUID

from pydantic import AfterValidator, BeforeValidator, Field, PlainValidator, PositiveFloat, PositiveInt, WrapValidator

from batchq import App, Dead
from batchq.features.imports.open.type_chooser import TypeChooser
from batchq.features.imports.readers.column_types import ColumnTypes, Conversion
from batchq.worker.runner import Runner
from batchq.worker.session import WorkerSession

Color = enum.Enum("Color", {"RED": "red", "BLUE": "blue"})
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]
Amount = PositiveInt | PositiveFloat


def with_database(function):
    return functools.wraps(function)(lambda *args, **kwargs: function("database", *args, **kwargs))


def german(value):
    return value.replace(".", "").replace(",", ".") if isinstance(value, str) else value


NAMES = {one.__name__: one for one in (Color, Decimal, UUID, date, datetime, timedelta, with_database)}
NAMES |= {"Cents": Cents, "Amount": Amount, "Literal": Literal, "Annotated": Annotated, "german": german}
NAMES |= {one.__name__: one for one in (BeforeValidator, Field, PlainValidator, WrapValidator)}


class Shop:
    def __init__(self, place):
        self.place = place
        self.seen = []
        #: A row dies if one of its values is in this list.
        self.fatal = []

    def deploy(self, parameters, *, decorator="", conversion=None, **options):
        """With a `conversion`, new imports use those rules of an earlier release instead of the present ones."""
        self._conversion = conversion
        place, names = self.place, NAMES | {"receive": self._receive}
        exec(f"{decorator}\ndef load({parameters}): receive(locals())", names)
        self.app = App(place.url, prefix=place.prefix, spool=str(place.folder / "fallback"))
        self.load = self.app.job(**options)(names["load"])
        return self

    def _receive(self, arguments):
        values = tuple(arguments.values())
        if any(value in self.fatal for value in values):
            raise Dead("refused")
        self.seen.append(values)

    def send(self, text, name="in.csv", **options):
        self.place.write(name, text)
        with mock.patch.object(TypeChooser, "of", self._choose):
            self.imported = self.app.import_file(self.place.folder / name, "load", **options)
        return self.imported.summary

    def _choose(self, options, *others, present=TypeChooser.of):
        chooser = present(options, *others)
        if self._conversion is Conversion.NONE:
            return replace(chooser, base=ColumnTypes(option=options.types))
        if self._conversion is Conversion.OF_0_16:
            return replace(chooser, base=replace(chooser.base, conversion=self._conversion))
        return chooser

    def reasons(self):
        return [row[1] for row in self.imported.failed().rows]

    def correct(self, *replacements, **options):
        """Edit the table of failed rows, and import it."""
        table = self.place.folder / "failed.csv"
        self.place.run("imports", self.imported.id, "--failed", str(table))
        text = table.read_bytes().decode()
        for old, new in replacements:
            assert old in text
            text = text.replace(old, new)
        return self.send(text, table.name, **options)

    def work(self):
        """Run the pending jobs, and return the values of those that complete."""
        runner = Runner(self.app.registry, self.app.settings)
        session = WorkerSession(self.place.store, runner, ["default"], 60_000, lambda: "worker", [])
        session.register()
        self.seen = []
        while claims := session.claim("default", 100):
            jobs, ended = runner.prepare_all(claims)
            session.acknowledge("default", [*ended, *map(runner.call, jobs)])
        return self.seen
