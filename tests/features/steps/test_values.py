"""A step that has run is always saved, whatever it returns."""

import gc
import logging
import uuid
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from batchq import App, State, current_job
from batchq.core.formats.steps import MAX_STEP_BYTES
from batchq.features.steps.attempt import BLOB_TRIES
from batchq.features.steps.journal import WITH_CLASSES


@dataclass
class Parcel:
    weight: Decimal


class Point(NamedTuple):
    x: int
    day: date


def cycle():
    # Saving this reaches the recursion limit, where the finalizers of earlier tests' garbage would fail.
    gc.collect()
    items = []
    items.append(items)
    return items


def first_run_and_replay(app, harness, function):
    seen = []

    @app.job(durable=True)
    def work():
        seen.append(current_job().step("load", function))
        current_job().sleep("pause", 1)

    ref = work.enqueue()
    harness.run_pending()
    [step, _] = app.steps(ref.id).steps
    harness.run_for(2)
    return seen, step.value


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ((1, "a", None), [1, "a", None]),
        ({1: {date(2026, 1, 31)}}, {"1": ["2026-01-31"]}),
        ([datetime(2026, 1, 31, tzinfo=UTC), Decimal("1.50")], ["2026-01-31T00:00:00Z", "1.50"]),
        (uuid.UUID(int=1), str(uuid.UUID(int=1))),
        ({"parcel": Parcel(Decimal(2))}, {"parcel": {"weight": "2"}}),
        (Point(1, date(2026, 1, 31)), [1, "2026-01-31"]),
        (("object", "os", "system", []), ["object", "os", "system", []]),
        ((b"\xff",), [{"$batchq": "bytes", "size": 1, "data": "/w=="}]),
    ],
    ids=repr,
)
def test_a_result_without_an_annotation_keeps_its_classes(app, harness, value, shown):
    seen, saved = first_run_and_replay(app, harness, lambda: value)
    assert (repr(seen), saved) == (repr([value, value]), shown)


def test_an_enqueue_is_a_step(app, harness, note, calls):
    send = app.job(result=True)(note)
    (first, replayed), _ = first_run_and_replay(app, harness, lambda: send.enqueue("mail"))
    assert (calls, replayed.id, replayed.result()) == (["mail"], first.id, "mail")


@pytest.mark.parametrize(
    ("result", "message"),
    [(object, "object cannot be converted"), (lambda: "x" * MAX_STEP_BYTES, "The limits are"), (cycle, "recursion")],
)
@pytest.mark.parametrize("use", [None, bool, str, lambda value: value.id, lambda value: value == 1])
def test_a_result_that_cannot_be_saved_ends_the_job_only_if_it_is_used(app, harness, calls, result, message, use):
    def load():
        calls.append("load")
        return result()

    @app.job
    def work():
        value = current_job().step("load", load)
        with suppress(Exception):
            if use:
                use(value)
        return value

    ref = work.enqueue()
    assert len(harness.run_for(600)) == 1
    if use is None:
        assert ref.status() is None
        return
    assert message in ref.get().errors[0]["error"]
    app.requeue(ref.id)
    harness.run_pending()
    assert (ref.status(), calls) == (State.DEAD, ["load"])


def test_a_job_is_parked_while_the_class_of_its_result_is_missing_or_has_changed(app, harness, monkeypatch):
    @dataclass
    class Changed:
        weight: Decimal
        width: int

    parcel = Parcel(Decimal(2))

    @app.job(result=True)
    def work():
        weight = current_job().step("load", lambda: parcel).weight
        current_job().sleep("pause", 1)
        return str(weight)

    ref = work.enqueue()
    harness.run_pending()
    for replacement, message in ((None, "must be defined or imported"), (Changed, "`width`")):
        with monkeypatch.context() as patch:
            patch.setitem(globals(), "Parcel", replacement)
            harness.run_for(120)
            assert (ref.status(), message in ref.get().errors[0]["error"]) == (State.DELAYED, True)
    assert ref.result() == "2"


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("pauses", "runs"), [(3, 1), (BLOB_TRIES + 1, 2)])
def test_an_outage_of_the_blobs_folder_leaves_no_placeholder(tmp_path, monkeypatch, calls, is_async, pauses, runs):
    app, slept = App("memory:", blobs=str(tmp_path / "blobs")), []

    def sleep(seconds):
        slept.append(seconds)
        if len(slept) == pauses:
            (tmp_path / "blobs").mkdir()

    def render():
        calls.append(current_job().step_key)
        return bytes(100_000)

    def report():
        with suppress(OSError):
            return len(current_job().step("render", render))

    async def areport():
        with suppress(OSError):
            return len(await current_job().astep("render", render))

    monkeypatch.setattr("batchq.features.steps.attempt.time", SimpleNamespace(sleep=sleep))
    with app.testing():
        assert app.job(durable=True, result=True)(areport if is_async else report).enqueue().result(600) == 100_000
    assert (len(calls), len(set(calls))) == (runs, 1)


class Declined:
    """A plain class, whose instances cannot be saved."""


class Rows:
    """Like Django's QuerySet, this is no Sequence. Sentry reads an attribute of whatever claims to be a QuerySet."""

    def __len__(self):
        return 0


@pytest.mark.parametrize("value", [Declined(), Parcel(Decimal("1" * MAX_STEP_BYTES))], ids=["plain", "large"])
def test_a_placeholder_is_an_instance_of_its_results_class(app, harness, caplog, value):
    seen, shown = first_run_and_replay(app, harness, lambda: value)
    assert [(isinstance(one, type(value)), isinstance(one, Point)) for one in seen] == [(True, False)] * 2
    assert shown == f"<not saved: {__name__}:{type(value).__name__}>"
    assert not caplog.records


@pytest.mark.parametrize(
    "value",
    [[Declined()], {"key": Declined()}, Rows(), type("Local", (), {})()],
    ids=["list", "dict", "sized", "local"],
)
@pytest.mark.parametrize("kind", [list, Mapping])
def test_a_type_test_that_a_placeholder_cannot_answer_ends_the_job(app, harness, calls, value, kind):
    @app.job(durable=True)
    def load():
        rows = current_job().step("fetch", lambda: value)
        logging.getLogger("shop").warning("fetched %r", rows)
        calls.append("logged")
        calls.append(isinstance(rows, kind))

    harness.raises = False
    ref = load.enqueue()
    harness.run_pending()
    assert (calls, ref.get().state) == (["logged"], "dead")
    assert "--from-step 'fetch'" in ref.get().errors[0]["error"]


def test_a_placeholder_that_was_stored_without_its_class_is_replayed(app, harness, monkeypatch):
    stored = WITH_CLASSES + b'["not saved","why","<not saved>"]'
    monkeypatch.setattr("batchq.features.steps.values.not_saved", lambda why, kind: stored)
    (_, replayed), _ = first_run_and_replay(app, harness, Declined)
    assert type(replayed).__name__ == "UnsavedResult"
