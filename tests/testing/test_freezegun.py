"""Dates in a test that uses freezegun, which replaces their classes in every module."""

import datetime as dt
import subprocess
import sys
from dataclasses import dataclass
from zoneinfo import ZoneInfo

import pytest

from batchq import App
from tests.support.dependencies import require

LONDON = ZoneInfo("Europe/London")
DAY = dt.date(2024, 6, 30)


@dataclass
class Booking:
    starts: dt.datetime


@pytest.fixture
def freeze():
    require("freezegun")
    from freezegun import freeze_time

    return freeze_time("2024-06-30 12:00")


@pytest.fixture
def app():
    app = App("memory:")
    with app.testing(inline=True, raises=True):
        yield app


@pytest.mark.parametrize(
    ("annotation", "build"),
    [
        (dt.datetime, lambda: dt.datetime.now(dt.UTC)),
        (dt.datetime, lambda: dt.datetime(2024, 10, 27, 1, 30, tzinfo=LONDON, fold=1)),
        (dt.date | None, lambda: dt.date.today()),
        (dict[dt.date, int], lambda: {dt.date.today(): 1}),
        (Booking, lambda: Booking(dt.datetime.now())),
        ("dt.datetime", lambda: dt.datetime.now(LONDON)),
        ("list[dt.date]", lambda: [dt.date.today()]),
    ],
    ids=["utc", "repeated hour", "date", "key", "field", "postponed annotation", "postponed list"],
)
def test_frozen_dates_arrive_and_are_stored_like_real_ones(app, freeze, annotation, build):
    received = []

    @app.job(result=True)
    def echo(value: annotation) -> annotation:
        received.append(value)
        return value

    with freeze:
        sent = build()
        frozen = echo.enqueue(sent).get()
    real = echo.enqueue(received[0]).get()

    assert received == [sent, sent]
    assert getattr(received[0], "tzinfo", None) == getattr(sent, "tzinfo", None)
    assert (frozen.state, frozen.args, frozen.result) == ("completed", real.args, real.result)


def test_frozen_datetime_is_still_refused_for_a_date(app, freeze):
    @app.job
    def remind(day: dt.date): ...

    with freeze, pytest.raises(TypeError, match="does not match its annotation"):
        remind.enqueue(dt.datetime.now())


@pytest.mark.parametrize("annotation", [dt.date, "dt.date"], ids=["class", "postponed"])
def test_plain_json_is_converted(app, freeze, annotation):
    received = []

    @app.job
    def remind(day: annotation):
        received.append(day)

    with freeze:
        app.enqueue("remind", ["2024-06-30"])
    assert received == [DAY]


IMPORTS = """
import datetime, freezegun, batchq

app = batchq.App("memory:")

@app.job
def load(day: datetime.date):
    print(repr(day))

with freezegun.freeze_time("2024-06-30"), app.testing(inline=True):
    app.import_file("days.csv", load)
with app.testing(inline=True):
    app.import_file("days.csv", load)
"""


def test_first_import_of_a_process_is_frozen(tmp_path):
    """It loads the modules for imports, which must still work in the later tests."""
    require("freezegun")
    (tmp_path / "days.csv").write_text("day\n2024-01-31\n")
    done = subprocess.run([sys.executable, "-c", IMPORTS], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == ["datetime.date(2024, 1, 31)"] * 2, done.stderr
