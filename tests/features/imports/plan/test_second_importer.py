"""Two hosts, each with its own state folder, run the same import at once."""

import pytest

from batchq import App, BatchqError
from batchq.core.storage.chunks import chunked
from batchq.features.imports.reports import tracker
from batchq.features.imports.reports.queries import ImportRecord, cancel_import, read_import
from tests.support.imports import on

REJECTED = range(3, 30, 4)


@pytest.fixture
def run_on(place, monkeypatch):
    monkeypatch.setattr(chunked, "__defaults__", (5, 1 << 20))
    monkeypatch.setattr(tracker, "SAVE_S", 0)
    path = place.folder / place.write("rows.csv", "n\n" + "".join(f"{'x' * (n in REJECTED)}{n}\n" for n in range(30)))
    with App(place.url, prefix=place.prefix, spool=str(place.folder / "fallback"), durability="process") as app:
        yield lambda host: app.import_file(
            path, "load", name="rows", types="n:int", state_dir=str(place.folder / host), allow_rejects=True
        )


def assert_is_whole(place, imported):
    assert [job.kwargs["n"] for job in place.jobs()] == [n for n in range(30) if n not in REJECTED]
    table = imported.failed()
    assert [row[table.header.index("n")] for row in table.rows] == [f"x{n}" for n in REJECTED]
    assert (imported.progress().state, imported.progress().rows) == ("waiting", 30)


def test_slower_importer_cancels_nothing(place, run_on):
    with on("sending", lambda: run_on("second")):
        imported = run_on("first")
    assert_is_whole(place, imported)


def test_import_whose_final_record_was_lost_is_not_cancelled(place, run_on, monkeypatch):
    """After a failover, the batch can be closed although the writes just before that are missing."""
    original = tracker.ImportTracker.finish

    def finish_after_failover(self, end, queue):
        self._store.close_batch(*self.record.batches[0])
        original(self, end, queue)

    monkeypatch.setattr(tracker.ImportTracker, "finish", finish_after_failover)
    assert_is_whole(place, run_on("first"))


def test_importer_that_saves_over_a_cancellation_stops(place, run_on, monkeypatch):
    original = ImportRecord.save

    def save_late(record, store):
        if record.rows >= 15:
            monkeypatch.setattr(ImportRecord, "save", original)
            cancel_import(store, read_import(store, *record.batches[0]))
        original(record, store)

    monkeypatch.setattr(ImportRecord, "save", save_late)
    with pytest.raises(BatchqError, match="cancelled"):
        run_on("first")
    assert place.jobs() == []


def test_importer_that_saves_over_the_final_record_restores_it(place, run_on, monkeypatch):
    original, states = ImportRecord.save, []

    def save_late(record, store):
        if record.rows < 15:
            original(record, store)
            return
        monkeypatch.setattr(ImportRecord, "save", original)
        other = run_on("second")
        original(record, store)
        states.append(other.progress().state)

    monkeypatch.setattr(ImportRecord, "save", save_late)
    assert_is_whole(place, run_on("first"))
    assert states == ["reading"]
