"""What JobDead and WorkflowFailed show of a dead job."""

import pickle
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from batchq import App, JobDead, WorkflowFailed
from batchq.core.reporting.masking import HIDDEN_KEY


@pytest.fixture
def app():
    app = App("memory:")
    with app.testing():
        yield app


@pytest.fixture
def price(app):
    @app.job(name="price", result=True, max_attempts=1)
    def price(order, **options):
        return order["price"]

    return price


def by_result(app, call, order):
    call.enqueue(order).result()


def by_map(app, call, order):
    list(call.map([order]))


def by_workflow(app, call, order):
    with app.workflow() as flow:
        flow.add(call, order)
    flow.wait()


def dead_error(call, *args, **kwargs):
    with pytest.raises(JobDead) as caught:
        call.enqueue(*args, **kwargs).result()
    return caught.value


@pytest.mark.parametrize("run", [by_result, by_map, by_workflow])
def test_error_shows_the_class_the_item_and_the_traceback_even_after_pickling(app, price, run):
    with pytest.raises((JobDead, WorkflowFailed)) as caught:
        run(app, price, {"id": 7})
    for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
        assert str(error).endswith("KeyError: 'price'\nThe call was price({'id': 7})")
        assert 'return order["price"]' in "".join(traceback.format_exception(error))


def test_arguments_are_bounded_masked_and_hidden(price):
    error = dead_error(price, {"text": "x" * 50_000}, url="https://user:hunter2@example.org/")
    assert (len(str(error)) < 700, "hunter2" in str(error), "example.org" in str(error)) == (True, False, True)
    assert (error.error, error.reason) == ("'price'", "max_attempts")
    assert str(JobDead(replace(error.job, metadata={HIDDEN_KEY: {}}))).endswith("price('***')")


@pytest.mark.parametrize("run", [by_result, by_map, by_workflow, None])
def test_arguments_are_not_logged_or_stored_by_an_enclosing_job(app, price, caplog, run):
    order = {"card": "4111-secret"}
    dead = dead_error(price, order).job

    @app.job(queue="outer", result=True, max_attempts=1)
    def outer():
        if run is not None:
            run(app, price, order)
        with ThreadPoolExecutor(1) as threads:
            raise threads.submit(JobDead, dead).result()

    stored = str(dead_error(outer).job.errors)
    assert "KeyError" in stored
    assert "4111-secret" not in stored + caplog.text


def test_arguments_with_secret_names_are_masked(app):
    login = app.job(name="login", result=True, max_attempts=1)(lambda user, password: 1 / 0)
    error = dead_error(login, {"name": "ada", "keys": [1], "api": [{"token": "t"}]}, password="hunter2")
    assert str(error).endswith("login({'name': 'ada', 'keys': '***', 'api': [{'token': '***'}]}, password='***')")


@pytest.mark.parametrize("run", [by_result, by_map, by_workflow])
def test_arguments_that_the_history_may_not_record_are_left_out(app, run):
    private = app.job(name="private", result=True, max_attempts=1, history="minimal")(lambda name: 1 / 0)
    with pytest.raises((JobDead, WorkflowFailed)) as caught:
        run(app, private, "Ada Lovelace")
    for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
        assert str(error).endswith("division by zero")
