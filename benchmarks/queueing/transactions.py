"""How much longer does an enqueue take inside a database transaction than after its commit?

Each transaction inserts one row into SQLite, which does not sync. Django has its default outbox. The time includes
the transaction, and the two variants alternate within each repetition.
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import django
import sqlalchemy
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from sqlalchemy.orm import Session

from batchq.django import app
from support import rig

Block = Callable[[], AbstractContextManager[None]]
INSERT = "INSERT INTO orders VALUES (1)"

_folder = tempfile.TemporaryDirectory()
_engine = sqlalchemy.create_engine("sqlite://")


@app.job
def noop(number: int, pad: str) -> None:
    pass


def set_up() -> None:
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{_folder.name}/shop.db"}
    settings.configure(INSTALLED_APPS=["batchq.django"], DATABASES={"default": database})
    django.setup()
    call_command("migrate", verbosity=0)
    for statement in ("PRAGMA journal_mode=WAL", "PRAGMA synchronous=OFF", "CREATE TABLE orders (id int)"):
        connection.cursor().execute(statement)
    with _engine.begin() as other:
        other.exec_driver_sql("CREATE TABLE orders (id int)")


@contextmanager
def in_django() -> Iterator[None]:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(INSERT)
        yield


@contextmanager
def in_sqlalchemy() -> Iterator[None]:
    with Session(_engine) as session, session.begin():
        session.execute(sqlalchemy.text(INSERT))
        yield


def seconds_per_job(url: str, block: Block, transactions: int, jobs: int, *, is_inside: bool) -> float:
    def enqueue() -> None:
        if jobs == 1:
            noop.enqueue(1, rig.PAD)
        else:
            noop.enqueue_many((n, rig.PAD) for n in range(jobs))

    with app:
        app.configure({"url": url})
        noop.enqueue(-1, rig.PAD)
        began = time.perf_counter()
        for _ in range(transactions):
            with block():
                if is_inside:
                    enqueue()
            if not is_inside:
                enqueue()
        seconds = time.perf_counter() - began
        if (pending := app.store.stats("default").counts["pending"]) != transactions * jobs + 1:
            raise RuntimeError(f"{pending} jobs are pending, but {transactions * jobs + 1} were enqueued")
    return seconds / transactions / jobs


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    sizes = {"one job": (args.jobs // 100, 1), "100 jobs": (args.jobs // 500, 100), "bulk": (1, args.jobs)}
    for library, block in (("Django", in_django), ("SQLAlchemy", in_sqlalchemy)):
        for case, size in sizes.items():
            runs: dict[bool, list[float]] = {False: [], True: []}
            for _ in range(args.repeat):
                for is_inside, times in runs.items():
                    times.append(seconds_per_job(new_url(), block, *size, is_inside=is_inside))
            after, inside = map(statistics.median, runs.values())
            times_text = f"{inside * 1e6:7.1f} us a job inside, {after * 1e6:7.1f} after"
            rig.row(store, f"{library}, {case}", times_text, f"{inside / after:.2f}x")


if __name__ == "__main__":
    set_up()
    rig.main(__doc__, measure, jobs=rig.Option(50_000, 500, "N", "jobs in bulk; a hundredth of it one at a time"))
