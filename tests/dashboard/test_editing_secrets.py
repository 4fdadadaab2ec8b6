"""Editing a job that has a secret, with a stale form, and with code that is not the workers'."""

from dataclasses import dataclass
from decimal import Decimal
from enum import IntEnum

import pytest

from batchq import App, ConfigError, Dead
from batchq.job import Buried, Edit, pack_error
from tests.support.dashboard import connect

SECRET = "vK7pQ2wZ9x"
PAGE = "/job?queue=default&id=one"


@dataclass
class Account:
    token: str
    limit: Decimal


@pytest.fixture
def calls(app):
    calls = []

    @app.job(name="log_in")
    def log_in(user: str, password: str, account: Account):
        calls.append((user, password, account))
        raise Dead(f"refused {password}")

    with app.testing() as app.harness:
        log_in.options(job_id="one").enqueue("ann", SECRET, Account(SECRET, Decimal(1)))
        app.harness.run_pending()
        yield calls


def test_form_keeps_the_secrets_that_it_does_not_show(app, client, calls):
    assert SECRET not in client.html(PAGE)
    assert client.send_form(PAGE, user="bob", account='{"token": "***", "limit": 2.50}').is_success
    app.harness.run_pending()
    assert repr(calls[1]) == repr(("bob", SECRET, Account(SECRET, Decimal("2.50"))))
    assert SECRET not in client.html(PAGE)


@pytest.mark.parametrize("changes", [{"user": "***"}, {"password": "***1"}])
def test_form_refuses_a_mask_that_stands_for_nothing(client, calls, changes):
    assert "Type the real value" in client.send_form(PAGE, **changes).text


def test_stale_form_is_refused(app, client, calls):
    url, stale = client.form(PAGE)
    assert client.send_form(PAGE, user="bob").is_success
    app.harness.run_pending()
    assert "Reload the page" in client.submit(url, **stale).text
    assert app.get("one").args[0] == "bob"


def test_dashboard_masks_a_positional_value_whose_producer_lacked_the_code(app, client):
    app.enqueue("late", ["ann", SECRET], job_id="one")
    app.job(name="late")(lambda user, password: None)
    assert SECRET not in client.html(PAGE)


@pytest.mark.parametrize("sender", ["old", "new"])
def test_edit_with_older_code_than_the_workers_swaps_no_values(tmp_path, sender):
    def old_transfer(source, target, amount): ...

    def new_transfer(target, source, amount): ...

    url = f"spool:{tmp_path}"
    with App(url, durability="process") as old, App(url, durability="process") as new, connect(old) as client:
        handlers = {"old": old.job(name="transfer")(old_transfer), "new": new.job(name="transfer")(new_transfer)}
        values = ("savings", "rent") if sender == "old" else ("rent", "savings")
        handlers[sender].options(job_id="one").enqueue(*values, 10)
        new.store.register("default", "worker", 60_000)
        [claim] = new.store.claim("default", "worker", 1, 0).claims
        error = pack_error("Error", "", attempt=1, at_ms=1)
        new.store.acknowledge("default", "worker", [Buried(claim, "buried", error)])
        assert client.send_form(PAGE, amount="20").is_success
        job = new.get("one")
    by_name = dict(zip(job._names.split(), job.args, strict=False)) | job.kwargs
    assert by_name == {"source": "savings", "target": "rent", "amount": 20}
    # The workers park the old call, as they did before the edit, and can still run the new one.
    assert bool(job.args) == (sender == "old")


@pytest.mark.parametrize("has_code", [True, False])
def test_edit_of_another_field_does_not_give_an_enum_a_new_meaning(app, client, has_code):
    def register(app, members):
        @dataclass
        class Order:
            email: str
            plan: IntEnum("Plan", members)

        @app.job(name="bill", validate=True)
        def bill(order: Order):
            plans.append(order.plan.name)

        return bill, Order

    plans = []
    bill, order = register(app, "FREE PRO")
    with app.testing() as jobs:
        bill.options(job_id="one").enqueue(order("ann", order.__annotations__["plan"].PRO))
        app.registry.clear()
        register(app, "FREE TRIAL PRO")
        jobs.run_pending()
        if has_code:
            assert "now means TRIAL" in client.send_form(PAGE, order='{"email": "bob", "plan": 2}').text
            assert client.send_form(PAGE, order='{"email": "bob", "plan": 3}').is_success
        else:
            for plan in (2, 3):
                app.store.requeue("default", ["one"], {"one": Edit([{"email": "bob", "plan": plan}], None)})
                jobs.run_pending()
        jobs.run_pending()
    assert plans == ["PRO"]


def test_secret_default_is_masked_in_its_placeholder(app, client):
    @app.job(name="fetch")
    def fetch(password: str = SECRET, url: str = f"https://ann:{SECRET}@example.org", user: str = "ann"): ...

    page = client.html("/enqueue?job=fetch")
    assert SECRET not in page
    assert "&#39;ann&#39;" in page


def park_after_deployment(app, jobs, function, *args):
    app.job(name="sync", result=True)(lambda user, host, password: None).options(job_id="one").enqueue(*args)
    app.registry.clear()
    app.job(name="sync", result=True)(function)
    jobs.run_pending()
    assert app.get("one").state == "delayed"


def test_renamed_password_stays_masked_when_a_parameter_is_added(app, client):
    calls = []
    with app.testing() as jobs:
        park_after_deployment(app, jobs, lambda user, host, pw, port: calls.append((pw, port)), "ann", "db", SECRET)
        assert client.send_form(PAGE, port="22").is_success
        jobs.run_pending()
        assert client.send_form(PAGE, port="23").is_success
        jobs.run_pending()
        assert calls == [(SECRET, 22), (SECRET, 23)]
        assert not any(SECRET in client.html(page) for page in (PAGE, "/runs", "/jobs?state=completed"))


def test_edit_that_would_show_a_renamed_password_is_refused(app, client):
    with app.testing() as jobs:
        park_after_deployment(app, jobs, lambda host, user, pw: None, "ann", "db", SECRET)
        assert "would become visible" in client.send_form(PAGE, user="bob").text
        assert SECRET not in client.html(PAGE)


def test_keyword_that_the_handler_has_lost_marks_its_field(app, client):
    with app.testing() as jobs:
        app.job(name="sync")(lambda user: None).options(job_id="one").enqueue(user="ann")
        app.registry.clear()
        app.job(name="sync")(lambda login: None)
        jobs.run_pending()
        errors = client.send_form(PAGE, login="ann").json()["errors"]
        assert "empty this field" in errors["kwargs"]
        assert client.send_form(PAGE, login="ann", kwargs="").is_success


@pytest.mark.parametrize("by_name", [True, False])
def test_password_that_equals_the_users_name_can_be_changed(app, client, by_name):
    calls = []

    @app.job(name="connect")
    def connect(user: str, password: str):
        calls.append((user, password))
        raise Dead("refused")

    login = {"user": "postgres", "password": "postgres"}
    with app.testing() as jobs:
        call = connect.options(job_id="one")
        call.enqueue(**login) if by_name else call.enqueue(*login.values())
        jobs.run_pending()
        assert client.send_form(PAGE, password=SECRET).is_success
        jobs.run_pending()
        assert calls[1] == ("postgres", SECRET)
        assert SECRET not in client.html(PAGE)


def test_password_of_digits_stays_text_without_an_annotation(app, client):
    calls = []

    @app.job(name="connect")
    def connect(port, password, token):
        calls.append((port, password, token))
        raise Dead("refused")

    with app.testing() as jobs:
        connect.options(job_id="one").enqueue(21, SECRET, None)
        jobs.run_pending()
        assert client.send_form(PAGE, port="22", password="12345678").is_success
        jobs.run_pending()
        assert calls[1] == (22, "12345678", None)
        assert "12345678" not in client.html(PAGE)


def test_values_cannot_move_to_new_positions_without_the_code(app):
    calls = []
    with app.testing() as jobs:
        park_after_deployment(app, jobs, lambda host, port, user, password: calls.append(user), "ann", "db", SECRET)
        spec = app.registry.get("sync")
        app.registry.clear()
        with pytest.raises(ConfigError, match="keywords"):
            app.requeue("one", args=["db", 22, "ann", SECRET])
        app.requeue("one", args=[], kwargs={"host": "db", "port": 22, "user": "ann", "password": SECRET})
        app.registry.register(spec)
        jobs.run_pending()
    assert calls == ["ann"]


@pytest.mark.parametrize(("action", "is_dead"), [("edit", True), ("run-again", False)])
def test_job_has_no_form_without_its_handlers_code(app, client, action, is_dead):
    @app.job(name="pay", result=True)
    def pay(user: str, password: str):
        if is_dead:
            raise Dead("refused")

    with app.testing() as jobs:
        pay.options(job_id="one").enqueue("ann", SECRET)
        jobs.run_pending()
        url, _ = client.form(PAGE)
        app.registry.clear()
        for page in (PAGE, "/enqueue", "/enqueue?job=pay"):
            assert "<textarea" not in client.html(page)
            assert "BATCHQ_APP" in client.text(page)
        for reply in (client.submit(url, args='["bob", "x", "new"]'), client.submit("/actions/enqueue", job="pay")):
            assert (reply.status_code, "BATCHQ_APP" in reply.text) == (400, True)
        assert action in url
        assert [job.args for job in app.jobs()] == [["ann", SECRET]]
