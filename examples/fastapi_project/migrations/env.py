import asyncio

from alembic import context
from sqlalchemy import Connection

import shop.jobs  # noqa: F401 - adds the outbox table to the metadata
from shop.database import Base, engine


def migrate(connection: Connection) -> None:
    context.configure(connection=connection, target_metadata=Base.metadata, render_as_batch=True)
    with context.begin_transaction():
        context.run_migrations()


async def main() -> None:
    async with engine.connect() as connection:
        await connection.run_sync(migrate)
    await engine.dispose()


asyncio.run(main())
