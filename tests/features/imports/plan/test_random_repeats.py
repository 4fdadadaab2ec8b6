"""Seeded imports that are interrupted and repeated while the app changes which rows it rejects.

A second importer, with its own state folder, sometimes runs in the middle of the first.
Each row must end as exactly one job or one reported rejection. Set BATCHQ__TEST_SEEDS to try other seeds.
"""

import json
import random
from collections import Counter
from contextlib import contextmanager, suppress
from decimal import Decimal

import pytest

from batchq import App, ImportStopped, StoreError
from batchq.core.storage.chunks import chunked
from batchq.features.imports.reports import tracker
from batchq.features.imports.reports.queries import list_imports
from batchq.features.imports.send.part import InputRun
from tests.support.seeds import asked_seeds

CHUNK_ROWS = 5


def load(number: int, count: Decimal, text: str): ...


class Scenario:
    def __init__(self, app, folder, seed, patch):
        self.app, self.patch = app, patch
        self.rng = rng = random.Random(seed)
        self.rows = range(rng.randint(3, 40))
        self.refused = set()
        self.name = f"load{seed}"
        #: Without a list, the annotations give the types.
        self.types = None if seed % 2 else "number:int,count:int"
        app.job(name=self.name, queue=self.name, group=self.group)(load)
        self.path = self.write(folder)
        self.exclude_rows = self.add_subtotals() if self.kind == "csv" else None
        patch.setattr(chunked, "__defaults__", (CHUNK_ROWS, rng.choice([600, 1 << 20])))
        #: A run that saves its progress only now and then can lose some of it in a crash.
        self.lags = rng.random() < 0.5
        patch.setattr(tracker, "SAVE_S", 3600 if self.lags else 0)

    def group(self, number, count, text):
        if number in self.refused:
            raise KeyError(number)
        return "all"

    def write(self, folder):
        rng = self.rng
        counts = rng.choices(["1", "many"], [15, 1], k=len(self.rows))
        rows = [{"number": n, "count": counts[n], "text": "x" * rng.randint(1, 150)} for n in self.rows]
        texts = {
            "csv": "number,count,text\n" + "".join("{number},{count},{text}\n".format(**row) for row in rows),
            "ndjson": "\n".join(map(json.dumps, rows)),
            "json": json.dumps(rows),
        }
        self.kind = rng.choice(list(texts))
        path = folder / f"{self.name}.{self.kind}"
        path.write_text(texts[self.kind])
        return path

    def add_subtotals(self):
        """Put rows that would be valid among the others, and return the rule that excludes them."""
        lines = self.path.read_text().splitlines(keepends=True)
        for _ in range(self.rng.choice([0, 1, 4])):
            lines.insert(self.rng.randint(1, len(lines)), "-1,7,carried forward\n")
        self.path.write_text("".join(lines))
        return self.rng.choice(["text=carried *", "1=-1"])

    def run(self, **options):
        options |= {"types": self.types, "exclude_rows": self.exclude_rows}
        return self.app.import_file(self.path, self.name, allow_rejects=True, **options)

    @contextmanager
    def at_some_point(self, action):
        rng = self.rng
        event = rng.choice(["moved", "sending", "stored"])
        original, calls = getattr(InputRun, event), iter(range(rng.randint(0, 8), -999, -1))

        def hook(*args, **kwargs):
            original(*args, **kwargs)
            if next(calls) == 0:
                action()

        with self.patch.context() as patch:
            patch.setattr(InputRun, event, hook)
            yield

    def fail(self):
        """After a store error, the importer saves nothing more, as after a kill."""
        raise self.rng.choice([KeyboardInterrupt(), StoreError("lost")])

    def run_with_a_fault(self, **options):
        with self.at_some_point(self.fail), suppress(KeyboardInterrupt, StoreError, ImportStopped):
            self.run(strict=self.rng.random() < 0.2, **options)

    def maybe_run_on_second_host(self):
        if self.rng.random() < 0.5:
            run = self.rng.choice([self.run, self.run_with_a_fault])
            with suppress(ImportStopped):
                run(state_dir=str(self.path.parent / "second"))

    def change_app(self):
        share = self.rng.choice([0, 0.05, 0.3])
        self.refused = {n for n in self.rows[1:] if self.rng.random() < share}
        # This is a documented gap: a stored row that the record does not cover yet must stay acceptable.
        for found in list_imports(self.app.store, [self.name]):
            stored = self.jobs()
            recorded = found.record.rows - found.record.rejected
            if recorded < len(stored):
                self.refused = {n for n in self.refused if n < stored[recorded]}

    def jobs(self):
        return sorted(job.kwargs["number"] for job in self.app.jobs(queue=self.name, state="pending"))

    def play(self):
        for _ in range(self.rng.randint(1, 4)):
            self.change_app()
            with self.at_some_point(self.maybe_run_on_second_host):
                self.run_with_a_fault()
        self.change_app()
        try:
            with self.at_some_point(self.maybe_run_on_second_host):
                result = self.run()
        except ImportStopped:
            self.refused = set()
            result = self.run()
        cells = [row[-3 if self.kind == "csv" else -1] for row in self.table_of(result)]
        rejected = [int(cell) if self.kind == "csv" else json.loads(cell)["number"] for cell in cells]
        assert Counter(self.jobs() + rejected) == Counter(self.rows), self.name
        assert result.summary.counts.rejected == result.progress().rejected == len(rejected), self.name

    def table_of(self, result):
        table = result.failed()
        places = [place for place, name in enumerate(table.header) if not name.startswith("batchq_")]
        return [[row[place] for place in places] for row in table.rows]


@pytest.mark.gate
@pytest.mark.filterwarnings("ignore:line .* is valid now", "ignore:line .* is rejected, but")
@pytest.mark.filterwarnings("ignore:.*this file was imported before")
@pytest.mark.parametrize("seed", asked_seeds("0-19"))
def test_each_row_is_one_job_or_one_rejection(place, seed, monkeypatch):
    settings = {"prefix": place.prefix, "spool": str(place.folder / "fallback"), "durability": "process"}
    with App(place.url, **settings) as app:
        Scenario(app, place.folder, seed, monkeypatch).play()
