"""An app with tables in a database of its own, under `app.testing()`."""

import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import pytest

from batchq import App, tables
from tests.support.waiting import until


class Shop:
    def __init__(self, database, folder, app, jobs):
        self.database, self.folder, self.app, self.jobs = database, folder, app, jobs
        self.sql = database.execute
        self._numbers = count()

    def value(self, query):
        return self.sql(query)[0][0]

    def register(self, table, **options):
        options.setdefault("name", f"table{next(self._numbers)}")
        return tables.register(self.app, table, self.database.url, **options)

    def write(self, text, name=None, suffix="csv"):
        path = self.folder / (name or f"file{next(self._numbers)}.{suffix}")
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return path

    def send(self, handler, text, suffix="csv", **options):
        with warnings.catch_warnings(action="ignore"):
            return self.app.import_file(self.write(text, suffix=suffix), handler, **options)

    def load(self, handler, text, suffix="csv", **options):
        """Import a file and run its jobs. Return the reason for each line that has failed."""
        imported = self.send(self.register(handler) if isinstance(handler, str) else handler, text, suffix, **options)
        self.jobs.run_pending()
        return reasons(imported)

    @contextmanager
    def committed_once_awaited(self, statement):
        """Run a statement in a transaction of the application, which commits when a job waits for it."""
        import psycopg

        def commit():
            until(lambda: self.sql("SELECT 1 FROM pg_locks WHERE NOT granted"), "a job waits")
            request.commit()

        with psycopg.connect(self.database.url.replace("+psycopg", "")) as request, ThreadPoolExecutor() as threads:
            request.execute(statement)
            committed = threads.submit(commit)
            yield
            committed.result()


def reasons(imported):
    return {int(row[0]): row[1] for row in imported.failed().rows}


@pytest.fixture
def shop(postgres, tmp_path):
    app = App()
    with app.testing() as jobs:
        yield Shop(postgres, tmp_path, app, jobs)
