"""The time zones of Parquet columns, and what only pandas' metadata explains."""

from datetime import UTC, datetime

import pytest

from batchq import App, BatchqError
from tests.support.dependencies import require

require("pyarrow")
pytestmark = pytest.mark.gate
import pyarrow as pa  # noqa: E402
import pyarrow.parquet as pq  # noqa: E402


def rows_of(path):
    app, rows = App("memory:"), []
    load = app.job(name="load")(lambda **row: rows.append(row))
    with app.testing(inline=True):
        app.import_file(path, load)
    return rows


@pytest.mark.parametrize(
    ("zone", "instant", "text"),
    [
        ("Europe/Berlin", datetime(2040, 6, 30, 22, tzinfo=UTC), "2040-07-01T00:00:00+02:00"),
        ("US/Eastern", datetime(2026, 7, 1, 4, 0, 0, 5000, tzinfo=UTC), "2026-07-01T00:00:00.005-04:00"),
        ("+05:30", datetime(1969, 12, 31, 18, 29, 59, 999_999, tzinfo=UTC), "1969-12-31T23:59:59.999999+05:30"),
        ("Europe/Berlin", datetime(9999, 7, 1, tzinfo=UTC), "9999-07-01T02:00:00+02:00"),
        ("UTC", datetime(2026, 1, 1, tzinfo=UTC), "2026-01-01T00:00:00Z"),
    ],
)
def test_zoneinfo_applies_the_zone(tmp_path, zone, instant, text):
    column = pa.array([instant, None]).cast(pa.timestamp("us", zone))
    pq.write_table(pa.table({"id": [1, 2], "due": column}), tmp_path / "loans.parquet")
    assert [row["due"] for row in rows_of(tmp_path / "loans.parquet")] == [text, None]


def test_zone_applies_inside_a_list(tmp_path):
    column = pa.array([[datetime(2040, 6, 30, 22, tzinfo=UTC)]]).cast(pa.list_(pa.timestamp("us", "Europe/Berlin")))
    pq.write_table(pa.table({"due": column}), tmp_path / "loans.parquet")
    assert rows_of(tmp_path / "loans.parquet") == [{"due": ["2040-07-01T00:00:00+02:00"]}]


def test_unknown_zone_is_refused_by_its_column(tmp_path):
    pq.write_table(pa.table({"due": pa.array([0], pa.timestamp("ms", "Mars/Olympus"))}), tmp_path / "loans.parquet")
    with pytest.raises(BatchqError, match=r"'Mars/Olympus' of the column 'due'"):
        rows_of(tmp_path / "loans.parquet")


def test_named_range_index_is_restored_and_periods_are_refused(tmp_path):
    require("pandas")
    import pandas as pd

    path = tmp_path / "stock.parquet"
    pd.DataFrame({"stock": range(3000)}, pd.RangeIndex(7, 6007, 2, name="sku")).head(1100).to_parquet(path)
    assert rows_of(path) == [{"stock": number, "sku": 7 + 2 * number} for number in range(1100)]
    pd.DataFrame({"month": pd.period_range("2026-01", periods=1, freq="M")}).to_parquet(path)
    with pytest.raises(BatchqError, match=r"'month' has pandas' periods"):
        rows_of(path)
