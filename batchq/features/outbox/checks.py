"""What `batchq doctor` reports about the outbox."""

from __future__ import annotations

from collections.abc import Iterator

from batchq.client.producer import Producer
from batchq.core.finding import Finding
from batchq.core.setting_types import show_duration
from batchq.features.outbox import tables_of
from batchq.features.outbox.location import LocatedTable
from batchq.features.outbox.queries import STALE_MS, age_ms, read_outboxes
from batchq.features.outbox.sender import describe

#: The tables of the same name in PostgreSQL's other schemas, if they have ever had a row.
_COPIES = """
SELECT quote_ident(nspname) || '.' || quote_ident(c.relname)
FROM pg_class own JOIN pg_class c ON c.relname = own.relname AND c.oid <> own.oid
JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE own.oid = to_regclass(:name) AND c.relkind = 'r' AND pg_relation_size(c.oid) > 0
AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') ORDER BY 1
"""


def examine(producer: Producer) -> Iterator[Finding]:
    for table, status in zip(tables_of(producer), read_outboxes(producer), strict=False):
        if status.error is not None:
            text = f"{table.database}: cannot read {table.name}: {status.error}"
            yield Finding("bad", "outbox", text, "check the database, and run its migrations")
            continue
        text = f"{table.database}: {status.waiting} jobs wait in {table.name}"
        if status.lag_ms < STALE_MS:
            yield Finding("ok", "outbox", text)
        else:
            text += f", the oldest for {show_duration(status.lag_ms // 1000 * 1000)}"
            yield Finding("bad", "outbox", text, "start a pool of this app, or look for outbox_blocked in its log")
        if status.failed:
            text = f"{table.database}: {status.failed} rows of {table.name} cannot be enqueued"
            advice = "their error column says why; correct a row and set its error to NULL, or delete it"
            yield Finding("bad", "outbox", text, advice)
        try:
            yield from table.on_new_connection(lambda own: list(_examine_layout(own)))
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            yield Finding("warn", "outbox", f"{table.database}: cannot check its schemas: {describe(error)}")


def _examine_layout(table: LocatedTable) -> Iterator[Finding]:
    if table.read_location().is_read_only:
        advice = 'configure no outbox for a replica; in Django, list the other databases in BATCHQ["OUTBOX"]'
        yield Finding("bad", "outbox", f"{table.database}: the database is read-only", advice)
    if table.dialect != "postgresql":
        return
    for (copy,) in table.execute(_COPIES, [{"name": table.sql_name()}]):
        [(count, oldest_ms)] = table.execute(f"SELECT COUNT(*), MIN(created_ms) FROM {copy}", [{}])
        # Newer rows may belong to another deployment, whose pools are about to send them.
        if age_ms(oldest_ms) >= STALE_MS:
            text = f"{table.database}: {count} jobs wait in {copy}, but this app's pools read {table.sql_name()}"
            yield Finding("bad", "outbox", text, "if they are this app's, move them as docs/outbox.md describes")
