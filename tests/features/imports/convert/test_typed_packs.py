"""A pack's cells are converted by column, and give the same values and rejections as jobs of their own."""

from datetime import date, datetime
from decimal import Decimal
from uuid import UUID

import pytest

from batchq import App
from tests.features.imports.helpers import ndjson
from tests.features.imports.loading import Loader

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

KEY = UUID(int=7)


class TypedLoader(Loader):
    def __init__(self, place, signature, queue="packed"):
        super().__init__(place, queue, signature=signature, validate=True)
        self.rows = []

    def _load(self, jobs):
        self.rows += [repr(job.args or list(job.kwargs.values())) for job in jobs]


def order(n: int, total: Decimal, day: date | None, at: datetime, note: str): ...


def compare(place, signature, data, file="in.csv", **options):
    """Return the rows that the handler gets, and the lines and reasons of the others."""
    packed, plain = loaders = [TypedLoader(place, signature, queue) for queue in ("packed", "plain")]
    for loader in loaders:
        loader.send(data, file, types=None, **options)
        loader.work()
    assert (packed.rows, packed.failed()) == (plain.rows, plain.failed())
    return packed.rows, [row[:2] for row in packed.failed()]


@pytest.mark.parametrize("positional", [False, True])
@pytest.mark.parametrize("note", ["short", "long" * 200, "[" * 600], ids=["short", "long", "brackets"])
def test_usual_and_unusual_cells(spool, note, positional):
    cells = [
        "1,12.50,2026-01-31,2026-01-31 09:30:00",
        "2,-0,,2026-01-31T09:30:00.5",
        "3,1e3,31 Jan 2026,2026-01-31",
        "4,1,2026-02-30,2026-01-31 09:30:00",
        "5,1,2026-01-31,2026-01-31 09:30:00+01:00:30",
        "18446744073709551616,1,2026-01-31,2026-01-31 09:30:00",
    ]
    text = "n,total,day,at,note\n" + "".join(f"{row},{note}\n" for row in cells)
    rows, failed = compare(spool, order, text, positional=positional)
    assert rows[0] == repr([1, Decimal("12.50"), date(2026, 1, 31), datetime(2026, 1, 31, 9, 30), note])
    assert rows[2] == repr([3, Decimal("1E+3"), date(2026, 1, 31), datetime(2026, 1, 31), note])
    assert [reason.partition(":")[0] for _, reason in failed] == ["column day", "column at", "column n"]


def test_column_without_a_shortcut_beside_one_with_it(spool):
    def keyed(key: UUID, day: date): ...

    assert compare(spool, keyed, f"key,day\n{KEY},2026-01-31\n") == ([repr([KEY, date(2026, 1, 31)])], [])


def test_json_rows_with_different_keys(spool):
    def either(day: date | None = None, total: Decimal | None = None): ...

    rows, _ = compare(spool, either, ndjson({"day": "2026-01-31"}, {"total": "1.5"}), "in.ndjson")
    assert rows == [repr([date(2026, 1, 31)]), repr([Decimal("1.5")])]


def test_worker_checks_the_cells_against_its_own_annotations(spool):
    def before(n: int, code: str): ...

    def after(n: int, code: int): ...

    importer, worker = TypedLoader(spool, before), TypedLoader(spool, after)
    importer.send("n,code\n1,7\n2,seven\n", types=None)
    worker.work()
    assert (worker.rows, importer.counts("completed", "dead")) == (["[1, 7]"], (1, 1))


def test_policy_gets_the_values_of_columns_that_the_reader_has_checked(tmp_path):
    app, seen = App(), set()

    @app.job(validate=True, group=lambda day: seen.add(day))
    def load(day: date): ...

    (path := tmp_path / "rows.csv").write_text("day\n2026-01-31\n")
    with app.testing():
        app.import_file(path, load, dry_run=True)
    assert seen == {date(2026, 1, 31)}
