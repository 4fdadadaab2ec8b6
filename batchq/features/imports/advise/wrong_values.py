"""Finds the columns whose cells can reach the handler as another value, although no row is rejected."""

from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from decimal import Decimal
from itertools import islice, takewhile
from pathlib import PurePath
from typing import Any, NamedTuple

from batchq.core.handlers.registry import HandlerSpec
from batchq.core.values.cells import Regional, StoredNumber
from batchq.features.imports.advise.mistakes import MAX_ROWS
from batchq.features.imports.convert.annotations import annotation_or_any, has_text_validator
from batchq.features.imports.convert.column_map import find_name
from batchq.features.imports.open.opener import Input
from batchq.features.imports.readers.kinds import Kind
from batchq.features.imports.readers.rows import InputRefused, Row, listed
from batchq.features.imports.reports.queries import ImportRecord
from batchq.features.imports.request import Options


class _Column(NamedTuple):
    name: str
    key: int | str
    kind: Kind
    hint: Any
    #: Its values in the first rows.
    cells: list[Any]


def find_wrong_values(handler: HandlerSpec, options: Options, input_: Input, record: ImportRecord) -> Iterator[str]:
    """Yield a warning if a validator gets a converted value, although it may expect the cell's text."""
    if not (input_.types.converts or handler.validate):
        return
    validated = [one for one in _columns(handler, input_, record) if has_text_validator(one.hint)]
    if names := [one.name for one in validated if not one.kind.is_text]:
        remedy = "The file keeps the types with which its import began, but its next version passes the text."
        if options.types not in (None, "handler"):
            remedy = "To pass the text, leave the column out of --types."
        yield (
            f"the validator of {listed(names)} gets a converted value instead of the cell's text, so one that parses "
            f"text can turn 19,90 into 1990. {remedy} If it expects the converted value, make it an AfterValidator."
        )


def find_misreading_validators(handler: HandlerSpec, input_: Input, record: ImportRecord) -> Iterator[str]:
    """Yield a refusal for each spelling that the parameters' own validators read differently than batchq would."""
    converters = input_.opened.converters
    if converters is None or not any(kind.stored_as == "text" for kind in converters.kinds.values()):
        return
    given_text = [one for one in _columns(handler, input_, record) if one.kind.stored_as == "text"]
    if names := [one.name for one in given_text if _drops_points(handler, one)]:
        yield (
            f"the validator of {listed(names)} gets the workbook's numbers with a decimal point, and turns 19.9 into "
            "199. If it expects a decimal comma, specify --decimal comma."
        )
    by_spelling: dict[str, list[str]] = {}
    for column in given_text:
        regional = converters.regional.get(column.name)
        if regional is not None and _misreads(handler, column, regional):
            by_spelling.setdefault(f"{regional.flag} {regional.style}", []).append(column.name)
    for spelling, names in by_spelling.items():
        yield (
            f"the validator of {listed(names)} misreads the form in which the file is written. That is the form of "
            f"{spelling}. Make the validator parse the file's form, or make it an AfterValidator."
        )


def _misreads(handler: HandlerSpec, column: _Column, regional: Regional) -> bool:
    """Return whether a validator changes a cell's value, although it keeps that value in the standard spelling.

    A validator that changes both, such as one that converts euros to cents, does so on purpose.
    """
    converter = handler.types.cell_converter(column.key)
    if converter is None or regional.style is None:
        return False
    is_mixed = len(regional.votes(column.cells)[0]) > 1
    for cell in column.cells:
        meant = regional.parse(cell, regional.style) if type(cell) is str else None
        # In a column with both forms, only the validator knows what a cell with two readings means.
        if meant is None or (is_mixed and not regional.votes([cell])[0]):
            continue
        with suppress(Exception):
            found = converter.read_cell(cell, "")[0]
            standard = converter.read_cell(str(meant), "")[0]
            if found != standard and _is_same_value(standard, meant):
                return True
    return False


def _is_same_value(value: object, parsed: Decimal | str) -> bool:
    """Compare a validator's result with a number or with a date's ISO text."""
    if isinstance(parsed, str):
        return isinstance(value, date) and value.isoformat().startswith(parsed)
    return Decimal(str(value)) == parsed


def _columns(handler: HandlerSpec, input_: Input, record: ImportRecord) -> list[_Column]:
    """Return the columns that are passed to the handler."""
    names = input_.sample.columns or input_.sample.numbers
    rows = [row.value for row in islice(input_.sample.rows, MAX_ROWS) if isinstance(row, Row)]
    named = [row if type(row) is dict else dict(zip(names, row, strict=False)) for row in rows]
    passed = record.parameters or {name: name for name in names}
    columns = []
    for position, (name, parameter) in enumerate(passed.items()):
        key = position if record.positional else parameter
        kind, cells = Kind.parse(record.types.get(name, "str")), [row.get(name) for row in named]
        columns.append(_Column(name, key, kind, annotation_or_any(handler.types, key), cells))
    return columns


def _drops_points(handler: HandlerSpec, column: _Column) -> bool:
    """Whether the validator takes the point of a workbook's number for a thousands separator."""
    converter = handler.types.cell_converter(column.key)
    numbers = (one for one in column.cells if type(one) is StoredNumber)
    cell = next((one for one in numbers if "." in one), None)
    if converter is not None and cell is not None:
        with suppress(Exception):
            # One that converts euros to cents also turns 19.99 into 1999, but it changes whole numbers too.
            digits = cell.replace(".", "")
            return bool(converter.read_cell(cell, "")[0] == converter.read_cell(digits, "")[0] == Decimal(digits))
    return False


def check_partitions(input_: Input, options: Options) -> None:
    """Refuse a Parquet file that has some of the handler's parameters only in the names of its folders.

    A partitioned data set keeps columns in the names of its innermost folders, such as country=DE.
    Only a parameter of that name shows that the handler wants the column, and would get its default instead.
    """
    if input_.opened.facts.get("format") != "parquet":
        return
    folders = takewhile(lambda name: "=" in name, reversed(PurePath(input_.source.path).parent.parts))
    names = [folder.partition("=")[0] for folder in reversed(list(folders))]
    wanted = [name for name in names if find_name(name, input_.parameters.names)]
    supplied = [*input_.opened.names, *options.rename.values()]
    if lost := [name for name in wanted if not find_name(name, supplied)]:
        raise InputRefused(
            f"These columns are only in the names of the file's folders, which are not read: {listed(lost)}. "
            "Write them into the file, or import it from another folder to use the parameters' defaults."
        )
