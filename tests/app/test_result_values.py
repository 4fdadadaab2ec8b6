"""A result arrives as an argument would: with its zones, its unset fields and its enum members."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum
from typing import Any
from zoneinfo import ZoneInfo

import pydantic
import pytest

from batchq import App, current_job
from batchq.core.values.arguments import ArgumentTypes

BERLIN = datetime(2030, 3, 28, 9, tzinfo=ZoneInfo("Europe/Berlin"))
TOKYO = datetime(2030, 3, 28, 9, tzinfo=ZoneInfo("Asia/Tokyo"))


class Update(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None
    at: datetime | None = None


def described(update):
    return sorted(update.model_fields_set), update.at and str(update.at.tzinfo)


@pytest.fixture
def app():
    with App() as app:
        yield app


@pytest.fixture
def compare(app):
    @app.job(result=True)
    def compare(kind: str) -> Update:
        return {"name": Update(name="Ada"), "berlin": Update(at=BERLIN), "tokyo": Update(email=None, at=TOKYO)}[kind]

    return compare


NAME, IN_BERLIN, IN_TOKYO = (["name"], None), (["at"], "Europe/Berlin"), (["at", "email"], "Asia/Tokyo")


def test_reference_and_map_return_the_value_and_the_job_has_its_json(app, jobs, compare):
    ref = compare.enqueue("tokyo")
    jobs.run_pending()
    assert described(ref.result()) == IN_TOKYO
    assert ref.get().result == {"name": None, "email": None, "at": "2030-03-28T09:00:00+09:00"}
    assert [described(one) for one in compare.map(["name", "berlin"])] == [NAME, IN_BERLIN]


def test_workflow_passes_results_alone_in_lists_and_in_dicts(app, jobs, compare):
    seen = []

    @app.job
    def apply(first: Update, several: list[Update], *, named: dict[str, Update]):
        seen.extend(map(described, (first, *several, *named.values())))

    with app.workflow() as flow:
        name, berlin, tokyo = (flow.add(compare, kind) for kind in ("name", "berlin", "tokyo"))
        flow.add(apply, tokyo, [berlin, name, tokyo], named={"a:b": name, "c": berlin})
    jobs.run_pending()
    assert seen == [IN_TOKYO, IN_BERLIN, NAME, IN_TOKYO, NAME, IN_BERLIN]
    assert described(berlin.result()) == IN_BERLIN


def test_results_of_added_steps_and_of_a_step_that_adds_some_keep_their_notes(app, jobs, compare):
    seen = []

    @app.job
    def spread():
        return [app.current_workflow().add(compare, kind) for kind in ("name", "berlin")]

    @app.job
    def add_and_return() -> Update:
        app.current_workflow().add(compare, "name")
        return Update(email=None, at=TOKYO)

    @app.job
    def apply(updates: list[Update], other: Update):
        seen.extend(map(described, (*updates, other)))

    with app.workflow() as flow:
        flow.add(apply, flow.add(spread), flow.add(add_and_return))
    jobs.run_pending()
    assert seen == [NAME, IN_BERLIN, IN_TOKYO]


def test_step_without_an_annotation_gets_plain_json(app, jobs, compare):
    seen = []
    keep = app.job(name="keep")(lambda update: seen.append(update["at"]))
    with app.workflow() as flow:
        flow.add(keep, flow.add(compare, "berlin"))
    jobs.run_pending()
    assert seen == ["2030-03-28T09:00:00+01:00"]


@pytest.mark.parametrize("value", [Update(name="Ada"), Update(at=BERLIN)], ids=["unset", "zone"])
def test_durable_step_returns_the_same_fields_in_every_attempt(app, jobs, value):
    seen = []

    def find() -> Update:
        return value

    @app.job(durable=True, backoff=[0])
    def sync():
        seen.append(described(current_job().step("find", find)))
        if len(seen) == 1:
            raise OSError

    sync.enqueue()
    jobs.run_for(1)
    assert seen == [described(value)] * 2


def types_returning(annotation):
    def function(): ...

    function.__annotations__ = {"return": annotation}
    return ArgumentTypes(function)


def test_stored_result_is_one_line_of_json_and_one_without_notes_still_opens():
    types = types_returning(datetime)
    stored = types.pack_job_result(BERLIN)
    assert json.loads(stored) == "2030-03-28T09:00:00+01:00"
    assert stored.splitlines() == [stored]
    assert types.unpack_result(stored).tzinfo is BERLIN.tzinfo
    assert types.unpack_result(stored.rstrip()) == BERLIN
    assert types.pack_job_result(BERLIN.astimezone(UTC)) == b' "2030-03-28T08:00:00Z"'


def test_renumbered_enum_is_refused():
    old, new = IntEnum("Plan", "FREE PRO"), IntEnum("Plan", "FREE TRIAL PRO")
    with pytest.raises(ValueError, match="now means TRIAL"):
        types_returning(new).unpack_result(types_returning(old).pack_job_result(old.PRO))


def test_notes_do_not_count_towards_result_max():
    with App(result_max=1024) as app, app.testing(inline=True):

        @app.job(result=True)
        def many() -> list[Update]:
            return [Update() for _ in range(26)]

        assert [one.model_fields_set for one in many.enqueue().result()] == [set()] * 26


def test_validation_keeps_a_decimal_that_could_be_a_float(app, jobs):
    seen: list[Any] = []

    @app.job(validate=True)
    def pay(amount: Decimal | float):
        seen.append(amount)

    pay.enqueue(Decimal("0.10"))
    pay.enqueue(0.1)
    jobs.run_pending()
    assert repr(seen) == "[Decimal('0.10'), 0.1]"
