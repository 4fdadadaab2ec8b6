"""An app with an outbox in a SQLAlchemy database."""

import contextlib
from math import inf
from unittest import mock

import sqlalchemy as sa
from sqlalchemy import orm

from batchq import App
from batchq.core.util.clock import SYSTEM
from batchq.features.outbox import sender, tables_of
from batchq.features.outbox.relay import Transfer
from batchq.job import Completed
from batchq.sqlalchemy import enqueue_on_commit, use_outbox


class Shop:
    def __init__(self, database_url, url, engine_options=None, **settings):
        self.app = App(url, **{"fallback": False} | settings)
        self.record = self.app.job(name="record")(lambda value: None)
        self.engine = sa.create_engine(database_url, **engine_options or {})
        metadata = sa.MetaData()
        self.table = use_outbox(self.app, self.engine, metadata)
        metadata.create_all(self.engine)
        self.session = orm.sessionmaker(self.engine)

    def add(self, session, value, **options):
        return enqueue_on_commit(session, self.record.options(**options), value)

    def commit(self, *values, **options):
        with self.session.begin() as session:
            return [self.add(session, value, **options) for value in values]

    def commit_and_die(self, *values, **options):
        with mock.patch.object(sender, "send"):
            return self.commit(*values, **options)

    def execute(self, statement):
        with self.engine.begin() as connection:
            result = connection.execute(statement)
            return result.all() if result.returns_rows else None

    def rows(self):
        return self.execute(self.table.select().order_by("id"))

    def relay(self):
        count = 0
        for table in tables_of(self.app.producer):
            with contextlib.closing(table.open()) as own:
                count += Transfer(lambda: self.app.store, self.app.settings, SYSTEM).run(own, 2**62, inf)
        return count

    def run_jobs(self, queue="default"):
        """Complete the jobs one by one, and return their values."""
        store, values = self.app.store, []
        store.register(queue, "worker", 60_000)
        while claims := store.claim(queue, "worker", 1, 0).claims:
            values.append(store.get(queue, claims[0].id).args[0])
            store.acknowledge(queue, "worker", [Completed(claims[0], b"", 0)])
        return values
