"""Derives from the options and the handler how the rows of an open input become jobs."""

import os
import socket
from typing import Any

from batchq.client.producer import Producer
from batchq.core.handlers.options import ORDER_FIELDS, check_fire, check_options, options_in
from batchq.core.handlers.registry import DEFAULT_QUEUE, check_name
from batchq.core.values.arity import Arity
from batchq.features.imports.convert.build import Build, JobTerms, arguments_builder, column_reader, envelope_builder
from batchq.features.imports.convert.column_map import find_column
from batchq.features.imports.convert.conversion import RowConverter, RowFormat
from batchq.features.imports.convert.legacy import undecorated_arity, without_newer_keys, without_order_keys
from batchq.features.imports.open.identity import source_name
from batchq.features.imports.open.opener import Input
from batchq.features.imports.readers.columns import read_types
from batchq.features.imports.readers.rows import InputRefused, listed
from batchq.features.imports.reports.queries import ImportRecord
from batchq.features.imports.request import Options
from batchq.features.imports.stored.owner import Owner
from batchq.job import check_queue


class JobMaker:
    def __init__(self, producer: Producer, options: Options) -> None:
        self._producer = producer
        self._options = options

    def terms(self, input_: Input, began_ms: int) -> JobTerms:
        options, handler = self._options, input_.handler
        followed = handler if input_.opened.rules.follows_handler else None
        queue = DEFAULT_QUEUE if handler is None else handler.queue
        priority = 0 if followed is None else followed.priority
        owner = options.owner if input_.report is None else input_.report.correction.found.record.owner
        order = self._order(input_, owner)
        check_fire(began_ms + options.delay_ms, "--in")
        policy = None if followed is None else followed.policy
        converter = None
        if handler is not None and input_.types.converts:
            converter = RowConverter(handler, self._row_format(input_))
            policy = converter.with_values(policy)
        return JobTerms(
            job=None if options.job is None else check_name(options.job),
            queue=check_queue(queue if options.queue is None else options.queue),
            id_column=None if options.id_column is None else locate_column(options.id_column, input_, "--id"),
            id_prefix=options.id_prefix,
            priority=priority if options.priority is None else options.priority,
            delay_ms=options.delay_ms,
            max_attempts=options.max_attempts,
            max_payload=self._producer.settings.max_payload_bytes,
            new_ids=options.new_ids,
            began_ms=began_ms,
            arity=self._arity(input_),
            policy=policy,
            order=order,
            handlers=input_.envelope_handlers,
            is_queue_given=options.queue is not None,
            is_priority_given=options.priority is not None,
            scopes=list(map(str, owner.metadata.values())),
            converter=converter,
        )

    def _row_format(self, input_: Input) -> RowFormat:
        decimal = self._options.decimal
        marks = {name: decimal or style for name, style in _styles(input_).items()}
        return RowFormat(
            types=input_.types,
            is_text=_record_kind(input_) == "text",
            has_decimal_commas=_has_decimal_commas(input_, decimal),
            with_point=[name for name, mark in marks.items() if mark == "point"],
            is_read=input_.report is None and input_.opened.types is not None and _record_kind(input_) == "text",
        )

    def _order(self, input_: Input, owner: Owner) -> dict[str, Any]:
        options = self._options
        order = check_options(options_in({name: getattr(options, name) for name in ORDER_FIELDS}))
        if owner.group:
            order["group"] = owner.group
        for name, column in (("group", options.group_column), ("sequence", options.sequence_column)):
            if column is not None:
                order[name] = column_reader(locate_column(column, input_, f"--{name}-column"), name)
        return order

    def _arity(self, input_: Input) -> Arity | None:
        if input_.handler is None:
            return None
        if not input_.opened.rules.follows_handler:
            return undecorated_arity(input_.handler)
        return input_.parameters.arity

    def builder(self, input_: Input, terms: JobTerms) -> Build:
        if not self._options.envelope:
            build, column_map = arguments_builder(terms), input_.column_map
            return (lambda value: build(column_map(value))) if column_map.is_needed else build
        if not input_.opened.rules.allows_policy_keys:
            return without_newer_keys(envelope_builder(terms))
        if not input_.opened.rules.allows_order_keys:
            return without_order_keys(envelope_builder(terms))
        return envelope_builder(terms)

    def record(self, input_: Input, terms: JobTerms) -> ImportRecord:
        """Return the store's record, by which the jobs can be turned back into rows."""
        source, opened, options = input_.source, input_.opened, self._options
        facts: dict[str, Any] = opened.facts
        kind = _record_kind(input_)
        name = (
            source.shown
            if source.is_stream
            else source_name(options, source, opened.state_section).removeprefix("name:")
        )
        if (types := facts.get("types")) == "handler":
            # Without a header, only a valid row of the sample shows the columns.
            types = input_.types.by_column if input_.sample.numbers else {}
        return ImportRecord(
            source=name,
            job="" if options.envelope else terms.job or "",
            host=socket.gethostname(),
            kind=kind,
            delimiter=facts.get("delimiter", ","),
            columns=["json"] if kind == "json" else opened.names or input_.sample.numbers,
            positional=opened.positional,
            parameters=input_.column_map.parameters,
            types=read_types(types) if isinstance(types, str) else types or {},
            spellings=dict(facts.get("spellings", {})),
            short_dates=[] if opened.converters is None else opened.converters.short_dates,
            is_converted=terms.converter is not None,
            zero_padded={} if kind == "json" else input_.sample.zero_padded(),
            id_prefix=None if terms.id_column is None else terms.id_prefix,
            group=options.owner.group,
            metadata=options.owner.metadata,
            warnings=input_.warnings,
            file=os.path.basename(source.shown) if options.key else "",
        )


def _record_kind(input_: Input) -> str:
    if input_.report is not None:
        return input_.report.correction.found.record.kind
    return {"json": "json", "ndjson": "json", "parquet": "parquet"}.get(str(input_.opened.facts.get("format")), "text")


def _styles(input_: Input) -> dict[str, str | None]:
    """Return the decimal mark or date order of each column that can have one."""
    if input_.report is not None:
        return input_.report.styles
    converters = input_.opened.converters
    return {} if converters is None else {name: column.style for name, column in converters.regional.items()}


def _has_decimal_commas(input_: Input, decimal: str | None) -> bool:
    """Return whether --decimal, or else a column of numbers, says that the file has them."""
    if decimal is not None:
        return decimal == "comma"
    if input_.report is not None:
        return "comma" in input_.report.correction.found.record.spellings.values()
    facts: dict[str, Any] = input_.opened.facts
    return "comma" in facts.get("spellings", {}).values()


def locate_column(name: str, input_: Input, flag: str) -> str:
    """Return a column's key in the arguments, which for positional rows is its number."""
    opened, columns = input_.opened, input_.sample.columns
    if not opened.names:
        needs_number = opened.positional and bool(input_.sample.rows)
        if needs_number and (not name.isdecimal() or int(name) < 1):
            raise InputRefused(f"{flag}: expected a column number, starting at 1, found {name!r:.60}")
        return input_.column_map.parameters.get(name, name)
    plan = input_.column_map.plan(tuple(columns))
    if (column := find_column(name, columns, plan)) is None:
        raise InputRefused(f"{flag}: there is no column {name!r:.60}, only {listed(columns)}. Add it to the file.")
    if column not in plan:
        raise InputRefused(f"{flag}: the column {name!r:.60} is left out, but it must be passed to the handler")
    return str(list(plan).index(column) + 1) if opened.positional else plan[column]
