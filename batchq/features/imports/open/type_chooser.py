"""Decides the types of one file's columns, from --types, the annotations and the file's last import."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from batchq.core.handlers.registry import HandlerSpec, Registry
from batchq.features.imports.convert.annotations import (
    CONVERTED,
    RESOLVED,
    ColumnType,
    column_types,
    converted_types,
    converts_positions,
)
from batchq.features.imports.convert.column_map import ColumnMap, find_column
from batchq.features.imports.convert.parameters import Parameters
from batchq.features.imports.readers.column_types import ColumnTypes, Conversion
from batchq.features.imports.readers.columns import read_types
from batchq.features.imports.readers.kinds import without_text
from batchq.features.imports.readers.rows import InputRefused
from batchq.features.imports.reports.queries import ImportRecord
from batchq.features.imports.request import Options
from batchq.features.imports.stored.state import ImportState

_NEEDS_APP = "which needs the app that defines the handler. Pass it with --app."


@dataclass(frozen=True, slots=True)
class TypeChooser:
    """What is known before a file's columns are. No method changes it, so each can be called at any time."""

    options: Options
    registry: Registry
    handler: HandlerSpec | None
    parameters: Parameters
    #: The result so far, without any columns.
    base: ColumnTypes
    #: Whether the file may use resolved annotations. See RESOLVED.
    may_resolve: bool = True
    #: The types of a last import that did not convert.
    last_types: dict[str, str] | None = None

    @classmethod
    def of(
        cls, options: Options, registry: Registry, handler: HandlerSpec | None, parameters: Parameters
    ) -> TypeChooser:
        is_default = handler is not None and _takes_converted_rows(handler)
        base = ColumnTypes(option=options.types, is_default=is_default, has_default=parameters.has_default)
        base = replace(base, is_for_table=parameters.layout is not None)
        if is_default and options.types in (None, "handler"):
            base = replace(base, conversion=Conversion.OF_0_17, option="handler")
        return cls(options, registry, handler, parameters, base)

    def following(self, last: ImportState, *, is_same_content: bool) -> TypeChooser:
        """Adapt to the file's last import, so that no row is repeated. Raises InputRefused."""
        if not last.sent:
            return self
        was_converted = last.options.get(CONVERTED)
        if was_converted and self._lacks_app:
            # Every row would count as changed, and run as text.
            raise InputRefused(
                f"The last import of this file converted its cells, {_NEEDS_APP} --restart would enqueue every row as "
                "text."
            )
        if not (self.base.converts and is_same_content):
            return self
        if not was_converted:
            return self.with_recorded_types(last.options)
        if not last.finished:
            # Another conversion accepts other rows, which would shift the chunks. An unknown one is refused later.
            conversion = next((one for one in Conversion if one.value == was_converted), self.base.conversion)
            return replace(self, base=replace(self.base, conversion=conversion))
        return self

    def with_recorded_types(self, recorded: Mapping[str, Any]) -> TypeChooser:
        """Keep the types of a last import that did not convert.

        Its chunks and its digests depend on them.
        """
        types, given = recorded.get("types"), self.options.types
        # A table without types records an empty dict, and JSON records nothing.
        if types is None or (not types and "header" in recorded):
            return self._keeping(None) if given is None else self
        if recorded.get("columns") == []:
            # Without a header, the state has only the value of --types.
            return self._keeping(given or (types if isinstance(types, str) else "handler"))
        if given is None and "header" not in recorded and "str" in types.values():
            # Only a list turns the values of JSON or Parquet into text.
            return self._keeping(",".join(f"{name}:{kind}" for name, kind in types.items()))
        return replace(self, last_types=types)._keeping("handler")

    def as_begun(self, begun: ImportState, parameters: Parameters) -> TypeChooser:
        """Take the handler's parameters as they were when the import began."""
        base = replace(self.base, has_default=parameters.has_default)
        return replace(self, parameters=parameters, base=base, may_resolve=RESOLVED in begun.options)

    @property
    def _lacks_app(self) -> bool:
        return self.handler is None and self.options.types is None and not self.options.envelope

    def _keeping(self, option: str | None) -> TypeChooser:
        base = ColumnTypes(option=option, is_default=True, follows_last_import=True)
        return replace(self, base=base)

    def of_columns(self, names: Sequence[str], positional: bool) -> ColumnTypes:
        """Return the type of each column. --types can name a column or its parameter."""
        options, base = self.options, self.base
        if base.converts and options.header is False and options.columns is None:
            # Such cells are passed by position even without --args.
            positional = positional or all(map(str.isdecimal, names))
        plan = ColumnMap(options, self.parameters, positional=positional).plan_or_refuse(names)
        if base.option != "handler":
            return replace(base, by_column=self._listed(names, plan))
        if not base.converts:
            return self._unconverted(names, plan, positional=positional)
        return self._annotated(plan, positional=positional)

    def _listed(self, names: Sequence[str], plan: dict[str, str]) -> dict[str, str]:
        given = read_types(self.base.option or "")
        types = {find_column(name, names, plan) or name: kind for name, kind in given.items()}
        if self.options.ignore_extra:
            return {name: kind for name, kind in types.items() if name in names}
        return types

    def _unconverted(self, names: Sequence[str], plan: dict[str, str], *, positional: bool) -> ColumnTypes:
        if self.options.types is None and self.last_types is not None:
            return replace(self.base, by_column={name: kind for name, kind in self.last_types.items() if name in names})
        return self._annotated(plan, positional=positional)

    def of_failed_rows(self, record: ImportRecord) -> ColumnTypes:
        """Return the types for a table of failed rows.

        The present types replace the recorded ones, so that a corrected annotation applies to a table's rows.
        """
        if record.is_converted and self._lacks_app and self.options.job == record.job:
            raise InputRefused(f"The import of these rows converted their cells, {_NEEDS_APP}")
        if self.base.option not in (None, "handler"):
            names = list(record.types) if record.kind == "json" else record.columns
            return self.of_columns(names, record.positional)
        if self.base.option is None or self.parameters.arity is None or self.options.job != record.job:
            return replace(self.base, by_column=record.types)
        plan, positional = self._recorded_plan(record)
        types = self._annotated(plan, positional=positional)
        kept = {}
        if self.options.types is None:
            # A list in --types may have given a type to a column whose parameter has no annotation.
            arguments = _arguments(plan, positional=positional)
            kept = {name: kind for name, kind in record.types.items() if not self._is_annotated(arguments.get(name))}
        annotated = types.by_column if record.kind == "text" else without_text(types.by_column)
        return replace(types, by_column=annotated | kept)

    def _recorded_plan(self, record: ImportRecord) -> tuple[dict[str, str], bool]:
        """Return the parameter of each column, and whether the cells are typed by position."""
        if record.kind == "json":
            # The record names only the keys or positions that had a type.
            if record.types and not record.parameters and all(map(str.isdecimal, record.types)):
                return {str(number + 1): "" for number in range(len(self.parameters.shape))}, True
            return {name: name for name in record.types} | record.parameters, False
        positional = record.positional
        if record.kind == "text" and set(record.types.values()) <= {"str"} and not self.base.converts:
            # Annotations apply to a file without a header only with --args.
            positional = positional and bool(self.options.positional)
        return record.parameters or {name: name for name in record.columns}, positional

    def _is_annotated(self, key: int | str | None) -> bool:
        assert self.handler is not None
        if key is None or (isinstance(key, int) and not converts_positions(self.handler)):
            return False
        return self.handler.types.cell_converter(key) is not None

    def _annotated(self, plan: dict[str, str], *, positional: bool) -> ColumnTypes:
        """Return the types by column, given the parameter of each."""
        types = {}
        for (column, parameter), kind in zip(plan.items(), self._look_up(plan, positional=positional), strict=True):
            if parameter in self.parameters.added:
                types[column] = "str"
            elif self.may_resolve and kind.resolved != kind.direct:
                types[column] = kind.resolved
            else:
                types[column] = kind.direct
        arguments = _arguments(plan, positional=positional)
        by_argument = {key: (column, types[column]) for column, key in arguments.items()}
        return replace(self.base, by_column=types, by_argument=by_argument)

    def _look_up(self, plan: dict[str, str], *, positional: bool) -> list[ColumnType]:
        handler = self.handler
        assert handler is not None
        if self.base.converts and (converts_positions(handler) or not positional):
            return converted_types(
                handler, list(_arguments(plan, positional=positional).values()), self.base.conversion
            )
        if self.base.converts and self.options.types is None:
            return [ColumnType("str", "str")] * len(plan)
        return column_types(handler, list(plan.values()), positional=positional)


def _takes_converted_rows(handler: HandlerSpec) -> bool:
    has_opted_out = handler.has_validate and not handler.validate
    return not has_opted_out and handler.types.has_annotated_parameter()


def _arguments(plan: dict[str, str], *, positional: bool) -> dict[str, int | str]:
    """Return the position or the keyword of each column."""
    if positional:
        return {column: position for position, column in enumerate(plan)}
    return dict(plan)
