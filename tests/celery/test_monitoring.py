"""Events and remote control, as a monitor such as Flower uses them."""

import platform
import signal
import threading
from contextlib import contextmanager

import pytest

from tests.support.celery_site import opened
from tests.support.dependencies import require
from tests.support.snippets import override
from tests.support.waiting import DEADLINE_S, until

require("celery")

from celery import Celery, exceptions  # noqa: E402

NODE = f"celery@{platform.node()}"
SOURCE = """
import os, signal, time
from unittest.mock import patch
from celery import signals
from batchq.system.scoreboard import Slot
from batchq.worker.base import ORDER_SIGNAL

app.conf.broker_transport_options["batchq_forward"] = True

@signals.task_revoked.connect
def revoked(request, terminated, signum, **_):
    app.note(f"revoked {request.id}", [terminated, signum])

def wait_for_signal(self, name):
    received = []
    before = signal.signal(signal.Signals[name], lambda number, frame: received.append(number))
    app.note(self.request.id)
    while not received:
        time.sleep(0.01)
    signal.signal(signal.Signals[name], before)
    return received

app.task(wait_for_signal, name="careful", bind=True, shared=False)

def die(*_):
    os._exit(1)

@app.task(name="dies_afterwards", shared=False, on_success=die, on_failure=die)
def dies_afterwards(end):
    if end == "raise":
        raise KeyError("sku")
    return [1, 2]

@app.task(name="signalled_twice", bind=True, shared=False)
def signalled_twice(self, method):
    original, repeats = getattr(Slot, method), [ORDER_SIGNAL]

    def repeat_signal(*args):
        if repeats:
            signal.raise_signal(repeats.pop())
        return original(*args)

    with patch.object(Slot, method, repeat_signal):
        return wait_for_signal(self, "SIGTERM"), repeats
""" + override("batchq.celery.lifecycle", HEARTBEAT_S=0.1)


@pytest.fixture(scope="module")
def shop(servers, tmp_path_factory, starts_processes):
    with (
        opened(servers, tmp_path_factory.mktemp("shop"), SOURCE) as site,
        site.pool("-n", "1", "--lease", "3s", "--grace", "50s", "--shutdown-timeout", "50s"),
    ):
        until(site.app.control.ping, "the pool has published its status")
        yield site


def without_the_app(site):
    """Return an app that knows only the broker, and uses Celery's own transport."""
    app = Celery(broker=site.app.conf.broker_url, set_as_current=False)
    app.conf.broker_transport_options = site.app.conf.broker_transport_options
    return app


@contextmanager
def listening(app):
    """Yield the list of events that have arrived. The pool's heartbeats show that it has subscribed."""
    events = []
    with app.connection() as connection:
        receiver = app.events.Receiver(connection, handlers={"*": events.append})
        thread = threading.Thread(target=receiver.capture, daemon=True)
        thread.start()
        try:
            until(lambda: app.control.enable_events() or events, "a heartbeat has arrived")
            yield events
        finally:
            receiver.should_stop = True
            thread.join()


@pytest.mark.parametrize("has_app", [True, False], ids=["with the app", "without it"])
def test_monitor_sees_the_pool_and_its_tasks_and_revokes_one(shop, has_app):
    monitor = shop.app if has_app else without_the_app(shop)
    with listening(monitor) as events:
        added, failed = shop.task("add").delay(1, 2), shop.task("fail_until").delay("never")
        blocked = shop.task("blocked").delay()
        shop.until_noted(blocked.id)
        until(lambda: events[-1].get("active") == 1, "a heartbeat counts the running task")
        inspect = monitor.control.inspect([NODE], timeout=DEADLINE_S)
        assert [task["id"] for task in inspect.active()[NODE]] == [blocked.id]
        assert inspect.conf()[NODE]["broker_transport"] == "batchq.celery:Transport"
        monitor.control.revoke(blocked.id, terminate=True)
        until(lambda: any(event["type"] == "task-revoked" for event in events), "the task is revoked")
    state = monitor.events.State()
    for event in events:
        state.event(event)
    added, failed, blocked = (state.tasks[result.id] for result in (added, failed, blocked))
    assert (added.state, added.name, added.args, added.result) == ("SUCCESS", "add", "(1, 2)", "3")
    assert (failed.state, failed.exception, blocked.state) == ("FAILURE", "KeyError('sku', 7)", "REVOKED")
    assert "in fail_until" in failed.traceback
    assert state.workers[NODE].sw_ident == "batchq"


@pytest.mark.parametrize("end", ["return", "raise"])
def test_events_of_a_task_whose_worker_died_have_the_fields_of_celery(shop, end):
    with listening(shop.app) as events:
        task_id = shop.app.send_task("dies_afterwards", [end]).id
        kind = "task-succeeded" if end == "return" else "task-failed"
        [event] = until(lambda: [one for one in events if (one["type"], one.get("uuid")) == (kind, task_id)], kind)
        until(lambda: events[-1].get("processed"), "a heartbeat counts the task")
    if end == "return":
        assert (event["result"], event["runtime"]) == ("[1, 2]", 0.0)
    else:
        assert (event["exception"], "in dies_afterwards" in event["traceback"]) == ("KeyError('sku')", True)


def test_producer_sends_its_event_and_workers_none_once_they_are_off(shop):
    with listening(shop.app) as events:
        assert shop.app.control.disable_events(reply=True) == [{NODE: {"ok": "task events disabled"}}]
        sent = shop.app.send_task("add", [1, 2])
        sent.get(DEADLINE_S)
        with shop.app.events.default_dispatcher() as dispatcher:
            dispatcher.send("task-progress", uuid=sent.id)
        until(lambda: any(event["type"] == "task-progress" for event in events), "the last event has arrived")
    assert [event["type"] for event in events if event.get("uuid") == sent.id] == ["task-progress"]


def test_unsupported_command_for_the_pool_gets_an_error_as_its_reply(shop):
    [reply] = without_the_app(shop).control.pool_grow(destination=[NODE], reply=True, timeout=DEADLINE_S)
    assert "TTIN" in reply[NODE]["error"]


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_terminate_calls_the_tasks_own_signal_handler(shop, name):
    result = shop.app.send_task("careful", [name])
    shop.until_noted(result.id)
    result.revoke(terminate=True, signal=name)
    until(lambda: shop.app.backend.get_state(result.id) == "SUCCESS", "the task has returned")
    assert shop.app.backend.get_result(result.id) == [signal.Signals[name]]


@pytest.mark.parametrize("method", ["order", "acknowledge_interrupt"])
def test_signal_that_the_master_repeats_while_it_is_handled_has_no_effect(shop, method):
    result = shop.app.send_task("signalled_twice", [method])
    shop.until_noted(result.id)
    result.revoke(terminate=True)
    until(lambda: shop.app.backend.get_state(result.id) == "SUCCESS", "the task has returned")
    assert shop.app.backend.get_result(result.id) == [[signal.SIGTERM], []]


def test_terminate_with_sigusr1_raises_the_soft_limit(shop):
    result = shop.task("blocked").delay()
    shop.until_noted(result.id)
    result.revoke(terminate=True, signal="USR1")
    until(lambda: shop.app.backend.get_result(result.id) == "soft limit", "the task has caught the limit")


def test_terminate_with_sigkill_kills_the_worker_and_does_not_repeat_the_task(shop):
    result = shop.task("blocked_late").delay()
    [pid] = shop.until_noted(result.id)
    result.revoke(terminate=True, signal=9)
    assert shop.until_noted(f"revoked {result.id}") == [[True, "9"]]
    shop.until_gone(result)
    assert isinstance(result.get(DEADLINE_S, propagate=False), exceptions.TaskRevokedError)
    later = shop.task("blocked").delay("killed")
    assert (shop.until_noted(later.id) != [pid], shop.notes(result.id)) == (True, [pid])
    shop.app.release("killed")
