"""An app whose handlers keep a dict of prices."""

import warnings
from typing import Literal

from batchq import App, BatchJob


def row(sku: str, price: int): ...


class Prices:
    def __init__(self, app: App, folder):
        self.app = app
        self.folder = folder
        self.target = {}
        #: The keys of the handlers' calls. A removal starts with "-".
        self.calls = []
        #: The keys whose calls fail.
        self.down = set()
        self.jobs = None
        self.warnings = []

        @app.job(name="save", max_attempts=1)
        def save(sku: str, price: int):
            self._call(sku, sku)
            self.target[sku] = price

        @app.job(name="save_many", max_attempts=1, batch=3, signature=row)
        def save_many(jobs: list[BatchJob]):
            for job in jobs:
                try:
                    save(**job.kwargs)
                except ConnectionError as error:
                    job.fail(error)

        @app.job(name="save_grade")
        def save_grade(sku: str, price: Literal["low", "high"]):
            save(sku, price)

        @app.job(name="remove", max_attempts=1)
        def remove(sku: str):
            self._call(f"-{sku}", sku)
            self.target.pop(sku, None)

        self.save = save

    def _call(self, name, sku):
        self.calls.append(name)
        if sku in self.down:
            raise ConnectionError("the database is down")

    def write(self, rows, name="prices.csv", end="\n"):
        """Write rows such as "a,1|b,2"."""
        path = self.folder / name
        path.write_text("\n".join(["sku,price", *filter(None, rows.split("|"))]) + end)
        return path

    def send(self, rows, handler="save", **options):
        """Import rows, or a path."""
        path = self.write(rows) if isinstance(rows, str) else rows
        options = {"name": "prices", "key": "sku", "on_removed": "remove"} | options
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            imported = self.app.import_file(path, handler, **options)
        self.warnings = [str(one.message) for one in caught]
        return imported

    def run(self):
        """Run the waiting jobs, and return their calls in order."""
        self.calls.clear()
        self.jobs.run_pending()
        return list(self.calls)

    def night(self, rows, handler="save", **options):
        self.send(rows, handler, **options)
        return self.run()

    def state(self):
        """Return the only feed's state and its cause."""
        [feed] = self.app.feeds()
        return f"{feed.state}: {feed.why}"

    def dead_ids(self):
        return [job.id for job in self.app.jobs(state="dead")]


def numbered(count, price=1):
    return "|".join(f"k{number},{price}" for number in range(count))
