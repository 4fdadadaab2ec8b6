"""The form for arguments gives a handler exactly what was typed, in its annotated type."""

from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import wraps
from typing import Annotated, Literal, TypedDict
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from batchq import Dead
from batchq.core.formats.states import ResultCode, State
from batchq.job import NewJob, pack_row

ENQUEUE = "/enqueue?job=take"


class Plan(Enum):
    PRO = "pro"


@dataclass
class Line:
    price: Decimal


class Event(TypedDict):
    id: int


class Customer(BaseModel):
    name: str
    email: str | None = None


def add_take(app, annotation, **options):
    calls = []

    def take(value):
        calls.append(value)

    if annotation is not None:
        take.__annotations__ = {"value": annotation}
    app.job(name="take", **options)(take)
    return calls


@pytest.mark.parametrize("options", [{}, {"validate": True}], ids=["default", "validate"])
def test_values_arrive_in_their_types(app, jobs, client, options):
    cases = [
        (Decimal, "19.90", Decimal("19.90")),
        (Decimal, "12345678901234567890.123456789", Decimal("12345678901234567890.123456789")),
        (date, " 2026-03-01", date(2026, 3, 1)),
        (date, '"2026-03-01"', date(2026, 3, 1)),
        (list[str] | None, "null", None),
        (bool, "false", False),
        (int, "1" * 30, int("1" * 30)),
        (float, "2", 2.0),
        (str, " a\n b ", " a\n b "),
        (str | None, "None", "None"),
        (Annotated[str, "a code"], "007", "007"),
        (Literal["None", "Gzip"], "None", "None"),
        (Plan, "pro", Plan.PRO),
        (int | str, "5", 5),
        (int | str, '"5"', "5"),
        (list[Line], '[{"price": "2.50"}]', [Line(Decimal("2.50"))]),
        ("list[Line] | None", '[{"price": "2.50"}]', [Line(Decimal("2.50"))]),
        (Customer, '{"name": "Ada"}', Customer(name="Ada")),
    ]
    if not options:
        cases += [(None, "007", "007"), (None, "False", False), (None, "[1.5]", [1.5])]
        cases += [(None, "Infinity", "Infinity"), (Event, '{"id": 1, "more": 2}', {"id": 1, "more": 2})]
    for annotation, text, expected in cases:
        app.registry.clear()
        calls = add_take(app, annotation, **options)
        reply = client.send_form(ENQUEUE, value=text)
        assert reply.is_success, reply.text
        jobs.run_pending()
        assert repr(calls) == repr([expected])


@pytest.mark.parametrize(("choice", "expected"), [("text", ""), ("none", None)])
def test_an_empty_field_stands_for_what_was_chosen(app, jobs, client, choice, expected):
    calls = add_take(app, str | None)
    assert client.send_form(ENQUEUE).json()["errors"] == {"arg.value": "value is required."}
    client.send_form(ENQUEUE, if_empty={"value": choice})
    jobs.run_pending()
    assert calls == [expected]


@pytest.mark.parametrize(
    ("annotation", "text"),
    [
        (Decimal, "abc"),
        (date, "2026-02-30"),
        (int, "2.5"),
        (Plan, "free"),
        (Line, '{"price": "1", "prize": "2"}'),
        (Line, '{"price": 12345678901234567890.12}'),
        (Customer, '{"name": "Ada", "mail": "a@example.org"}'),
        (None, "[1"),
    ],
)
def test_a_wrong_value_is_explained_beside_its_field(app, client, annotation, text):
    add_take(app, annotation)
    reply = client.send_form(ENQUEUE, value=text)
    assert (reply.status_code, list(app.jobs())) == (400, [])
    assert reply.json()["errors"]["arg.value"].startswith("value")


def test_submitting_twice_makes_one_job(app, jobs, client):
    calls = add_take(app, int)
    url, fields = client.form(ENQUEUE)
    for text in ("1", "1", "2"):
        client.submit(url, **fields | {"arg.value": text})
        jobs.run_pending()
    url, fields = client.form(f"/job?id={app.runs()[0].job_id}")
    for _ in range(2):
        client.submit(url, **fields)
        jobs.run_pending()
    assert calls == [1, 2, 2]


@pytest.mark.parametrize("action", ["edit", "run again"])
def test_one_argument_changes_and_the_others_stay_exact(app, jobs, client, action):
    calls = []

    @app.job(result=True)
    def book(at: datetime, price: Decimal, note: str, customer: Customer, data: bytes, *, notify: bool, count: int = 1):
        calls.append((at, price, note, customer.model_fields_set, data, notify, count))
        if notify and action == "edit":
            raise Dead("no mail")

    at = datetime(2026, 3, 1, 9, tzinfo=ZoneInfo("Europe/Berlin"))
    ref = book.enqueue(at, Decimal("2.50"), "\na\r\nb\x00", Customer(name="Ada"), b"\xff", notify=True)
    jobs.run_pending()
    assert client.send_form(f"/job?id={ref.id}", count="abc").json()["errors"].keys() == {"arg.count"}
    assert client.send_form(f"/job?id={ref.id}", notify="false").is_success
    jobs.run_pending()
    assert repr(calls[1]) == repr((*calls[0][:5], False, 1))


def test_a_parked_job_shows_each_value_under_the_name_that_it_was_sent_with(app, jobs, client):
    calls = []

    def first(invoice: int, fee: Decimal, memo=""): ...

    def second(invoice: int, discount: Decimal = Decimal(0), fee: Decimal = Decimal(0)):
        calls.append((invoice, discount, fee))

    app.registry.clear()
    ref = app.job(name="bill")(first).enqueue(7, Decimal("2.50"), memo="old")
    app.registry.clear()
    app.job(name="bill")(second)
    jobs.run_pending()
    page = f"/job?id={ref.id}"
    assert "has no parameter 'memo'" in client.send_form(page).text
    assert client.send_form(page, kwargs="").is_success
    jobs.run_pending()
    assert repr(calls) == repr([(7, Decimal(0), Decimal("2.50"))])


def test_only_a_parked_job_is_edited_while_it_is_delayed(app, jobs):
    calls = add_take(app, Decimal)
    parked, delayed = app.enqueue("take", ["abc"]), app.enqueue("take", ["1"], delay=60)
    jobs.run_pending()
    assert app.requeue([parked.id, delayed.id], args=["2"]) == [ResultCode.OK, ResultCode.REFUSED]
    assert (parked.get().state, delayed.get().args) == (State.PENDING, ["1"])
    jobs.run_pending()
    assert calls == [Decimal(2)]


def test_a_field_that_is_not_changed_keeps_a_value_that_does_not_fit_its_annotation(app, jobs, client):
    calls = []

    @app.job
    def count(year: int, size: int, notify: bool):
        calls.append((year, size, notify))
        raise Dead("failed")

    page = f"/job?id={count.enqueue('2026', 'all', 'false').id}"
    jobs.run_pending()
    assert client.form(page)[1]["arg.notify"] == '"false"'
    assert client.send_form(page, notify="false").is_success
    jobs.run_pending()
    assert calls[1] == ("2026", "all", False)


def with_session(function):
    @wraps(function)
    def call(*args, **kwargs):
        return function("session", *args, **kwargs)

    return call


def test_positions_that_a_decorator_may_shift_are_edited_as_json(app, jobs, client):
    calls = []

    @app.job
    @with_session
    def ship(session, note: str, count: int = 1):
        calls.append((note, count))
        raise Dead("failed")

    page = f"/job?id={ship.enqueue('fragile', 5).id}"
    jobs.run_pending()
    assert client.send_form(page, args='["fragile", 6]').is_success
    jobs.run_pending()
    assert calls == [("fragile", 5), ("fragile", 6)]


def test_a_decorator_that_takes_another_type_needs_a_signature(app, jobs, client):
    calls = []

    def take(value: Line):
        calls.append(value)

    load = wraps(take)(lambda value: take(Line(Decimal(value))))
    app.job(name="take")(load)
    assert "signature=" in client.send_form(ENQUEUE, value="5").json()["errors"]["arg.value"]

    def by_price(value: int): ...

    app.registry.clear()
    app.job(name="take", signature=by_price)(load)
    assert client.send_form(ENQUEUE).json()["errors"] == {"arg.value": "value is required."}
    client.send_form(ENQUEUE, value="5")
    jobs.run_pending()
    assert calls == [Line(Decimal(5))]


def test_the_field_for_bytes_names_its_encoding(app, client):
    add_take(app, bytes)
    assert "value bytes, as Base64" in client.text(ENQUEUE)


@pytest.mark.parametrize(
    ("annotation", "advice"),
    [(Plan, "Use one of: 'pro'"), (Literal["m", "s"], "Use one of: 'm', 's'"), (timedelta, "such as 10m")],
)
def test_wrong_value_gets_advice(app, client, annotation, advice):
    add_take(app, annotation)
    assert advice in client.send_form(ENQUEUE, value="other").json()["errors"]["arg.value"]


@pytest.mark.parametrize(("text", "seconds"), [("10m", 600), ("250ms", 0.25), ("PT1H", 3600)])
def test_duration_is_read_as_the_delay_is(app, jobs, client, text, seconds):
    calls = add_take(app, timedelta)
    assert client.send_form(ENQUEUE, value=text).is_success
    jobs.run_pending()
    assert calls == [timedelta(seconds=seconds)]


def test_parked_job_can_be_edited_while_it_waits_for_its_next_check(app, jobs, backend, client):
    calls = add_take(app, int)
    app.store.enqueue("default", [NewJob("parked", pack_row("take", [], {"old": 1}), given=True)])
    jobs.run_pending()
    url, fields = client.form("/job?id=parked")
    backend.advance(120_000)
    app.store.promote("default")
    assert app.get("parked").state is State.PENDING
    assert client.form("/job?id=parked")[0] == url
    assert client.submit(url, **fields | {"arg.value": "7", "kwargs": ""}).is_success
    jobs.run_pending()
    assert calls == [7]
