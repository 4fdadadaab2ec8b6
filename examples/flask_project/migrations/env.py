from alembic import context
from flask import current_app

# The application factory has called use_outbox, so the metadata includes the outbox table.
migrate = current_app.extensions["migrate"]

with migrate.db.engine.connect() as connection:
    context.configure(connection=connection, target_metadata=migrate.db.metadata, **migrate.configure_args)
    with context.begin_transaction():
        context.run_migrations()
