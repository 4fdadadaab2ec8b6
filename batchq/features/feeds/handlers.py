"""Checks a feed's two handlers, and derives from them how a key is read and how a removal becomes a job."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from types import NoneType
from typing import Any
from uuid import UUID

from batchq.core.handlers.policy import Policy
from batchq.core.handlers.registry import Registry, check_name
from batchq.core.reporting.masking import mask, mask_passwords
from batchq.core.util.json import orjson
from batchq.errors import ConfigError
from batchq.features.feeds.key_file import SEPARATOR
from batchq.features.imports.advise.mistakes import MAX_ROWS, check_text_for_task
from batchq.features.imports.convert.build import Build, JobTerms, arguments_builder
from batchq.features.imports.convert.column_map import find_name
from batchq.features.imports.convert.conversion import Invalid, RowConverter, RowFormat
from batchq.features.imports.open.opener import Input
from batchq.features.imports.readers.rows import InputRefused, Row, listed, shorten
from batchq.features.imports.request import Options
from batchq.features.imports.send.job_maker import locate_column

#: Stands for the key of a table in a declared feed, which must not connect.
TABLE_KEY = "*"


@dataclass(frozen=True, slots=True)
class Key:
    """The parameters that identify a record."""

    parameters: list[str]
    #: Those whose cell must not be empty, because their annotation does not allow None.
    required: list[str]
    converter: RowConverter | None

    @classmethod
    def of(cls, input_: Input, options: Options, terms: JobTerms) -> Key:
        """Find the parameters of the columns that --key names. Raises InputRefused."""
        if not (input_.opened.names or input_.sample.rows) and input_.opened.positional:
            raise InputRefused("The file is empty, so it may be incomplete. Nothing was enqueued.")
        if input_.opened.positional:
            raise InputRefused("--key: the values of a row must have names. Pass --columns, and leave out --args.")
        names, known = _key_parameters(input_, options), input_.parameters
        optional = {name for name in known.names if NoneType in known.classes(name)}
        return cls(names, [name for name in names if name not in optional], terms.converter)

    def __str__(self) -> str:
        return ", ".join(self.parameters)

    def cells(self, arguments: Any) -> list[Any]:
        """Return the key of a row's arguments, as its job stores it, or [] if a required cell is empty.

        Raises ValueError or TypeError.
        """
        if type(arguments) is not dict:
            raise ValueError("the row has no names")
        cells = {name: arguments.get(name) for name in self.parameters}
        if Invalid in map(type, cells.values()):
            raise ValueError("the key cannot be read")
        if not all(text_of([cells[name]]) for name in self.required):
            return []
        if self.converter is not None and text_of(list(cells.values())):
            cells = self.converter.for_pack(cells)
        return list(cells.values())

    def of_job(self, kwargs: Mapping[str, Any]) -> str | None:
        return text_of([kwargs.get(name) for name in self.parameters])

    @property
    def is_converted(self) -> bool:
        """Whether the handlers can get another value than the cell, as from a validator."""
        if self.converter is None:
            return False
        may_change = self.converter.may_change
        return any(may_change(name, {str}) and may_change(name, {int}) for name in self.parameters)

    def meaning(self, stored: bytes) -> str | None:
        """Return the text of a key as the handlers get it."""
        cells = orjson.loads(stored)
        if self.converter is None:
            return text_of(cells)
        values = list(self.converter.values(self.arguments(cells)).values())
        # The text of another class, such as a secret string, may not show its value.
        is_shown_as_text = all(isinstance(one, str | int | UUID | None) for one in values)
        return text_of(values if is_shown_as_text else cells)

    def shown(self, cells: Sequence[Any]) -> str:
        """Return a key for a message or a page, without its secrets."""
        values = mask(self.arguments(cells)).values()
        return shorten(mask_passwords(", ".join("" if one is None else str(one) for one in values)))

    def arguments(self, cells: Sequence[Any]) -> dict[str, Any]:
        return dict(zip(self.parameters, cells, strict=True))


def text_of(cells: Sequence[Any]) -> str | None:
    """Return a key as text, so that it survives a change of its type. Return None if it is empty."""
    key = SEPARATOR.join(["" if cell is None else str(cell) for cell in cells])
    return key if key.strip() else None


def _key_parameters(input_: Input, options: Options) -> list[str]:
    layout = input_.layout
    if layout is not None and list(options.key) == [TABLE_KEY]:
        return layout.key
    names = sorted({_parameter_of(name, input_) for name in options.key})
    if layout is not None and names != layout.key:
        raise InputRefused(f"--key: the key of {options.job} is {','.join(layout.key)}. Change it in tables.register.")
    return names


def _parameter_of(name: str, input_: Input) -> str:
    parameter = locate_column(name, input_, "--key")
    if input_.opened.names:
        return parameter
    # JSON has no header, so its first objects show which keys exist.
    columns, renamed = input_.sample.columns, input_.column_map.parameters
    known = [renamed.get(column, column) for column in columns] or list(input_.parameters.names)
    found = find_name(parameter, known)
    if found is None and columns:
        raise InputRefused(f"--key: there is no column {name!r:.60}, only {listed(columns)}. Add it to the file.")
    return found or parameter


def check_policy(name: str | None, policy: Policy | None) -> None:
    if policy is not None and (policy.unique or policy.debounce_ms):
        raise ConfigError(f"--key: the unique key or debounce of {name} can drop a record's job. Remove that option.")


def removal_builder(registry: Registry, input_: Input, options: Options, terms: JobTerms, key: Key) -> Build | None:
    """Return a builder for the jobs of `on_removed`, which share the queue and options of the rows.

    Raises ConfigError.
    """
    if options.on_removed is None:
        return None
    name = check_name(options.on_removed)
    registry.check_handled(name, terms.queue)
    group = options.owner.group
    terms = replace(terms, job=name, arity=None, policy=None, converter=None, order={"group": group} if group else {})
    if name not in registry:
        return arguments_builder(terms)
    handler = registry.get(name)
    check_policy(name, handler.policy)
    if (arity := handler.arity()) is not None:
        try:
            arity.check((), dict.fromkeys(key.parameters))
        except TypeError as error:
            raise ConfigError(f"--on-removed: {name} must take the key ({key}) and need no more: {error}") from None
    if handler.task is not None:
        check_text_for_task(handler, _text_parameters(input_, key), input_.source.shown)
    # The key's cells are kept as their job stored them, which is as in a JSON file.
    types = input_.types
    format_ = RowFormat(types, is_text=False, has_decimal_commas=False, with_point=types.by_column, is_read=False)
    converter = RowConverter(handler, format_)
    return arguments_builder(replace(terms, policy=converter.with_values(handler.policy), converter=converter))


def _text_parameters(input_: Input, key: Key) -> list[str]:
    """Return the parameters of the key that the first rows store as text."""
    found: set[str] = set()
    for row in input_.sample.rows[:MAX_ROWS]:
        if isinstance(row, Row):
            with suppress(ValueError, TypeError):
                arguments = key.arguments(key.cells(input_.column_map(row.value)))
                found.update(name for name, cell in arguments.items() if isinstance(cell, str))
    return sorted(found)
