"""Arguments and the results of steps keep their ZoneInfo, on every store."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from typing import NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from batchq import App, current_job
from batchq.core.reporting.status import needs_deployment
from batchq.core.util.json import orjson
from batchq.job import NewJob

BERLIN = ZoneInfo("Europe/Berlin")
MEETING = datetime(2030, 3, 28, 9, tzinfo=BERLIN)
ELSEWHERE = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/London"))


@dataclass(frozen=True, slots=True)
class Slot:
    start: datetime
    end: datetime | None = None


class Struct(msgspec.Struct, frozen=True):
    start: datetime


class Pair(NamedTuple):
    start: datetime
    room: int


class Booking[T](pydantic.BaseModel, frozen=True):
    start: T
    note: str = ""


VALUES = [
    (datetime, MEETING),
    # The clock shows the first time twice, and skips the second.
    (datetime, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)),
    (datetime, datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN)),
    (list[datetime], [MEETING, ELSEWHERE, MEETING.astimezone(UTC), MEETING.replace(tzinfo=None)]),
    (tuple[datetime, datetime], (MEETING, MEETING.astimezone(timezone(timedelta(hours=1))))),
    (dict[str, set[datetime]], {"a:b": {MEETING}, "c": {ELSEWHERE}}),
    (Slot, Slot(MEETING, ELSEWHERE)),
    (Struct, Struct(MEETING)),
    (Pair, Pair(MEETING, 1)),
    (Booking[datetime], Booking[datetime](start=MEETING)),
]


@pytest.fixture
def app():
    with App() as app:
        yield app


def declare(app, annotation, **options):
    seen = []

    def book(value, room=0):
        seen.append(value)

    book.__annotations__ = {"value": annotation}
    return app.job(result=True, **options)(book), seen


@pytest.mark.parametrize("options", [{}, {"validate": True}])
@pytest.mark.parametrize(("annotation", "value"), VALUES)
def test_argument_keeps_its_zones(app, jobs, annotation, value, options):
    book, seen = declare(app, annotation, **options)
    book.enqueue(value)
    book.enqueue(value=value)
    jobs.run_pending()
    assert repr(seen) == repr([value] * 2)


def test_zone_is_stored_once_beside_plain_text_and_is_no_part_of_the_unique_key(app, jobs):
    book, _ = declare(app, list[datetime], unique=True)
    job = book.enqueue([MEETING] * 1000).get()
    assert (job.typed, job.args[0][0]) == ((0, "-args[0]:@Europe/Berlin"), "2030-03-28T09:00:00+01:00")
    assert not book.enqueue([MEETING.astimezone(timezone(timedelta(hours=1)))] * 1000).created


def test_edited_job_keeps_its_zone(app, jobs):
    book, seen = declare(app, datetime)
    ref = book.enqueue(MEETING, 1)
    jobs.run_pending()
    app.requeue(ref.id, args=[ref.get().args[0], 2])
    jobs.run_pending()
    assert repr(seen) == repr([MEETING] * 2)


@pytest.mark.parametrize("zone", ["Mars/Olympus", "Europe", "../etc"])
def test_job_with_a_zone_that_the_host_lacks_is_parked(app, jobs, zone):
    _, seen = declare(app, datetime)
    row = {"job": "book", "typed": [0, f"-args[0]:@{zone}"], "args": [MEETING.isoformat()]}
    app.store.enqueue("default", [NewJob("far", orjson.dumps(row))])
    jobs.run_pending()
    assert (seen, needs_deployment(app.get("far"))) == ([], "bad_arguments")
    assert f"lacks the time zone {zone!r}. Install tzdata." in app.get("far").errors[0]["error"]


@pytest.mark.parametrize("is_annotated", [True, False])
@pytest.mark.parametrize(("annotation", "value"), VALUES)
def test_result_of_a_step_keeps_its_zones(app, jobs, annotation, value, is_annotated):
    seen = []

    def find():
        return value

    if is_annotated:
        find.__annotations__ = {"return": annotation}

    @app.job
    def book():
        seen.append(current_job().step("find", find))
        current_job().sleep("wait", 60)

    ref = book.enqueue()
    jobs.run_pending()
    if value is MEETING:
        assert app.steps(ref.id).steps[0].value == "2030-03-28T09:00:00+01:00"
    jobs.run_for(120)
    assert repr(seen) == repr([value] * 2)


def test_annotated_step_needs_no_importable_class(app, jobs):
    @dataclass
    class Local:
        start: datetime

    def find():
        return Local(MEETING)

    find.__annotations__ = {"return": Local}

    @app.job(result=True)
    def book():
        found = current_job().step("find", find)
        current_job().sleep("wait", 60)
        return found.start.tzinfo.key

    ref = book.enqueue()
    jobs.run_for(120)
    assert ref.result(0) == "Europe/Berlin"
