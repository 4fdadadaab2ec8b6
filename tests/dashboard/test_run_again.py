"""The forms that create a job keep its types and metadata, or say that they cannot."""

import re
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
    assert client.run_again(completed(app, jobs, owner, **kwargs).id).is_success
    assert [job.sequence for job in app.jobs(state="pending")] == ["invoices"]
    jobs.run_pending()
    first, second = calls
    assert first == second


@pytest.mark.parametrize(("owner", "price"), [("acme", None), (None, Decimal(25))])
def test_run_again_is_refused_if_the_history_has_only_the_arguments(app, calls, jobs, client, owner, price):
    ref = completed(app, jobs, owner, price=price, headers={})
    assert "types and metadata were not recorded" in client.text(f"/job?id={ref.id}")
    assert client.submit("/actions/enqueue", job="invoice", queue="default", copy_of=ref.id).status_code == 400


def test_a_redact_hook_prevents_a_copy(app, calls, jobs):
    ref = completed(app, jobs, "acme", price=Decimal(25))
    with connect(app, redact=lambda job: job) as client:
        assert client.submit("/actions/enqueue", job="invoice", queue="default", copy_of=ref.id).status_code == 400


def test_the_form_refuses_a_value_that_a_worker_would_park(app, calls, jobs, client):
    assert client.submit("/actions/enqueue", job="invoice", args='["much"]').status_code == 400
    assert "Warning" not in client.submit("/actions/enqueue", job="invoice", args='["2.50"]').json()["message"]
    assert len(jobs.run_pending()) == 1
    assert calls == [(Decimal("2.50"), None, {})]


def test_the_form_asks_before_it_enqueues_another_type(app, jobs, client):
    @app.job
    def invoice(price: int): ...

    fields = dict(re.findall(r'type="hidden" name="(\w+)" value="(\w+)"', client.html("/enqueue?job=invoice")))
    fields["arg.price"] = "2.5"
    reply = client.submit("/actions/enqueue", **fields).json()
    assert "price as float instead of int" in reply["detail"]
    assert not list(app.jobs())
    client.submit("/actions/enqueue", **fields, **reply["params"])
    assert "Warning: " in client.submit("/actions/enqueue", job="invoice", args="[2.5]").json()["message"]
    assert len(list(app.jobs())) == 2
