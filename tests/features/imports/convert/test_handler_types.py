"""`--types handler` with a handler that validates its arguments."""

from datetime import timedelta

import pytest

from batchq import App

APP = """
from datetime import date, datetime
from decimal import Decimal
from uuid import UUID
from batchq import App

app = App()

def row(price: Decimal, day: date, at: datetime | None, owner: UUID | None): ...

app.job(name="single", validate=True)(row)
app.job(name="unvalidated", validate=False)(row)

@app.job(batch=10, signature=row, validate=True)
def batched(jobs): ...
"""
ROWS = """price;day;at;owner
12.345.678.901.234.567,10;31.01.2026;2026-01-31 14:05;
1.200;2026-02-01T00:00:00;01.02.2026;
2,5;02.02.2026;;
3;02.02.2026 14:05;;
free;02.02.2026;;
"""


def import_rows(spool, handler):
    spool.write("tasks.py", APP)
    done = spool.imported(spool.write("rows.csv", ROWS), "--job", handler, "--types", "handler", "--app", "tasks:app")
    return [list(job.kwargs.values()) for job in spool.jobs()], done["rejected"]


@pytest.mark.process
@pytest.mark.parametrize("handler", ["single", "batched"])
def test_regional_values_are_normalized_for_validation(spool, handler):
    rows, rejected = import_rows(spool, handler)
    assert rows == [
        ["12345678901234567.10", "2026-01-31", "2026-01-31T14:05:00", None],
        ["1200", "2026-02-01", "2026-02-01T00:00:00", None],
        ["2.5", "2026-02-02", None, None],
    ]
    assert rejected == 2


@pytest.mark.process
def test_handler_without_validation_gets_the_original_text(spool):
    assert import_rows(spool, "unvalidated") == ([line.split(";") for line in ROWS.splitlines()[1:]], 0)


@pytest.mark.parametrize("types", [None, "handler"])
def test_durations_are_read_as_hours_minutes_and_seconds(tmp_path, types):
    seconds = {"01:30:00": 5400, "26:00:05.5": 93605.5, "-0:20:00": -1200, "90": 90, "PT2M": 120, "": None}
    path, seen = tmp_path / "hours.csv", []
    path.write_text("task,spent\n" + "".join(f"Review,{cell}\n" for cell in [*seconds, "3:30"]))
    app = App("memory:")

    @app.job(validate=True)
    def book(task: str, spent: timedelta | None):
        seen.append(spent and spent.total_seconds())

    with app, app.testing() as harness:
        imported = app.import_file(path, book, types=types)
        harness.run_pending()
        assert (seen, imported.progress().failed) == (list(seconds.values()), 1)
