"""The forms that create a job keep its types and metadata, or say that they cannot."""

from contextvars import ContextVar
from decimal import Decimal

import pytest

from batchq import Middleware, current_metadata
from tests.support.dashboard import connect

tenant = ContextVar("tenant", default=None)


class Tenants(Middleware):
    def before_enqueue(self, job):
        if tenant.get():
            job.metadata["tenant"] = tenant.get()


@pytest.fixture
def calls(app):
    calls = []
    app.add_middleware(Tenants())

    @app.job(sequence="invoices")
    def invoice(price: Decimal | None = None, headers=None):
        calls.append((price, headers, current_metadata()))

    return calls


def completed(app, jobs, owner, **kwargs):
    token = tenant.set(owner)
    ref = app.enqueue("invoice", kwargs=kwargs)
    tenant.reset(token)
    jobs.run_pending()
    return ref


@pytest.mark.parametrize(
    ("owner", "kwargs"),
    [(None, {"price": Decimal(25)}), ("acme", {"price": None}), ("acme", {}), (None, {"headers": {}})],
)
def test_run_again_repeats_the_call(app, calls, jobs, client, owner, kwargs):
    assert client.send_form(f"/job?id={completed(app, jobs, owner, **kwargs).id}").is_success
    assert [job.sequence for job in app.jobs(state="pending")] == ["invoices"]
    jobs.run_pending()
    first, second = calls
    assert first == second


@pytest.mark.parametrize(("owner", "price"), [("acme", None), (None, Decimal(25))])
def test_run_again_is_refused_if_the_history_has_only_the_arguments(app, calls, jobs, client, owner, price):
    ref = completed(app, jobs, owner, price=price, headers={})
    assert "types and metadata were not recorded" in client.text(f"/job?id={ref.id}")
    assert client.submit("/actions/run-again", queue="default", id=ref.id).status_code == 400


@pytest.mark.parametrize("owner", [None, "acme"])
def test_refusal_for_a_long_argument_names_its_length(app, calls, jobs, client, owner):
    ref = completed(app, jobs, owner, price=Decimal(25), headers="long " * 1000)
    assert "arguments were too long to be recorded" in client.text(f"/job?id={ref.id}")


def test_a_redact_hook_prevents_a_copy(app, calls, jobs):
    ref = completed(app, jobs, "acme", price=Decimal(25))
    with connect(app, redact=lambda job: job) as client:
        assert client.submit("/actions/run-again", queue="default", id=ref.id).status_code == 400


def test_run_again_keeps_a_group_and_a_sequence_unless_the_handler_derives_them(app, jobs, client):
    @app.job(group=lambda tenant, number: tenant, unique=True)
    def bill(tenant: str, number: int): ...

    ref = bill.options(sequence="march").enqueue("acme", 1)
    jobs.run_pending()
    for changes in ({}, {"tenant": "globex"}):
        client.send_form(f"/job?id={ref.id}", **changes)
    assert "same unique key" in client.send_form(f"/job?id={ref.id}").json()["message"]
    assert [(job.group, job.sequence) for job in app.jobs()] == [("acme", "march"), ("globex", "march")]


@pytest.mark.parametrize("result", [False, True])
@pytest.mark.parametrize("args", [(), ("wait…",), ("***",), (b"\x00",)])
def test_run_again_is_offered_whenever_the_arguments_are_known(app, jobs, client, args, result):
    calls = []

    @app.job(result=result)
    def note(text=None):
        calls.append(text)

    page = f"/job?id={note.enqueue(*args).id}"
    jobs.run_pending()
    if args == (b"\x00",) and not result:
        assert "were not recorded" in client.text(page)
        return
    assert client.send_form(page).is_success
    jobs.run_pending()
    assert calls == [*(args or [None])] * 2
