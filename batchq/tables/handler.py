"""Registers a table's handlers. Only importers and workers load psycopg, when they first use the table."""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from batchq.app import App
from batchq.core.formats.packs import PackText
from batchq.core.handlers.tables import RowRefused, TableSpec
from batchq.core.jobs.attempt import BatchJob
from batchq.errors import ConfigError
from batchq.handler import BatchHandler
from batchq.tables.errors import Locked
from batchq.tables.models import model_of

if TYPE_CHECKING:
    from batchq.tables.database import Database

#: The most rows in one statement.
_BATCH = 2000


class TableHandler(BatchHandler):
    """The handler of a table, from `register`."""

    delete: BatchHandler
    """For a feed's `on_removed`. It needs `where`, and refuses to delete a record that others refer to."""


def register(
    app: App,
    table: Any,
    url: Any = None,
    *,
    key: str | Sequence[str] = (),
    where: Mapping[str, object] | None = None,
    name: str = "",
    queue: str = "",
) -> TableHandler:
    """Register and return a handler that inserts or updates a record of `table`, given its columns as keywords.

    `table` is a name as SQL spells it, a Django model, or a SQLAlchemy model or Table. Without `url`, a Django model
    uses its own database, and the others use the `PG` environment variables. `key` names the columns of a unique index,
    and defaults to the primary key. The handler and its queue are named after the table, or after a Django model.

    An engine's `url` has neither its `connect_args` nor its `schema_translate_map`. If those choose the schema, name it
    in `table` or in the URL's `options`.

    `where` declares which records are the handler's own, as in `{"supplier": "acme"}`, and `{}` means all. Every row
    gets these values, and a feed removes only records that have them. A row is refused if its record has another value
    than NULL there. None, True and False are states instead, which a row restores, as in `{"deleted_at": None}`.
    """
    if find_spec("psycopg") is None:
        raise ConfigError(
            "tables.register needs psycopg 3. Install batchq's extra `postgres`, or psycopg[binary]. "
            "Django then uses it instead of psycopg2, so test a Django project's own SQL first."
        )
    model = model_of(table, url, key, where)
    name = name or model.name

    @cache
    def database() -> Database:
        from batchq.tables.database import Database

        return Database(model, app.producer)

    def save(jobs: list[BatchJob]) -> None:
        match jobs[0].args:
            case [PackText() as text]:
                if not database().copy(text):
                    jobs[0].fail(RowRefused("the rows must be merged"))
            case _:
                write(database().save, jobs)

    def delete(jobs: list[BatchJob]) -> None:
        write(database().delete, jobs)

    def write(method: Callable[[list[BatchJob]], None], jobs: list[BatchJob]) -> None:
        try:
            method(jobs)
        except Locked as error:
            database().give_way(jobs, error)

    spec = TableSpec(
        describe=lambda: database().describe(),
        stage=lambda layout, names: database().stage(layout, names),
        problems=lambda: database().problems(),
        why_unusable=lambda: database().why_unusable(),
        has_where=where is not None,
    )
    # With bisecting, a row that the database refuses fails alone.
    options: dict[str, Any] = {"queue": queue or name, "bisect": True, "dead_on": RowRefused, "validate": False}
    app.job(name=name, batch=_BATCH, **options)(save)
    handler = TableHandler(app, app.registry.replace(name, table=spec))
    handler.delete = app.job(name=f"{name}:delete", batch=_BATCH, **options)(delete)
    return handler
