"""The options for groups and sequences, wherever a job can be created."""

import enum
import json
from uuid import UUID

import pytest

from batchq import App, ConfigError, Middleware
from batchq.core.handlers.options import JobOptions
from batchq.core.jobs.envelope import parse_envelope
from batchq.spool.inbox_format import pack_files, parse_file


def anything(*args, **kwargs):
    pass


def policy_of(call, *args):
    return json.loads(call._new_job(args, {}, None).row).get("policy")


class Plan(enum.StrEnum):
    PRO = "pro"


@pytest.mark.parametrize("option", ["group", "sequence"])
@pytest.mark.parametrize("name", ["acme", 0, UUID(int=7), Plan.PRO, 'a}"{ 客', "x" * 200])
def test_name_is_a_value_or_the_result_of_a_function(option, name):
    handler = App("memory:").job(**{option: lambda value: value and name})(anything)
    assert policy_of(handler, 1) == policy_of(handler.options(**{option: name}), None) == {option: str(name)}
    assert policy_of(handler, None) is policy_of(handler.options(**{option: False}), 1) is None


@pytest.mark.parametrize("option", ["group", "sequence"])
@pytest.mark.parametrize("name", ["", "x" * 201, "a\n", "a\0b", "\x9b", "\ud800", True, 1.5, b"a", ["a"]])
def test_invalid_name_is_refused(option, name):
    call = App("memory:").call("send")
    with pytest.raises(ConfigError, match=f"^{option}: "):
        call.options(**{option: name})
    with pytest.raises((TypeError, ValueError), match=f"^{option}: "):
        call.options(**{option: lambda: name}).enqueue()


def test_group_function_that_raises_skips_only_that_item():
    call, skipped = App("memory:").call("send").options(group=lambda row: row["tenant"]), []
    items = [({"tenant": "a"},), ({},), ({"tenant": "b"},)]
    assert call.enqueue_many(items, on_invalid=lambda n, error: skipped.append((n, str(error)))).created == 2
    assert skipped == [(1, "group: the function failed on these arguments with KeyError('tenant')")]


def test_weight_and_halting_apply_once_a_call_names_its_group_and_sequence():
    handler = App("memory:").job(weight=3, halt_on_dead=True)(anything)
    assert policy_of(handler) is None
    assert policy_of(handler.options(group="g", sequence=7)) == {
        "group": "g",
        "weight": 3,
        "sequence": "7",
        "halt": True,
    }
    for weight in (0, 101, 1.5, True):
        with pytest.raises(ConfigError, match="weight: expected a whole number from 1 to 100"):
            handler.options(weight=weight)


def test_middleware_sets_the_group_of_jobs_without_one():
    class Tenants(Middleware):
        def before_enqueue(self, job):
            job.set_group(job.args[0] if job.args else "ambient", weight=2)

    app = App("memory:")
    app.add_middleware(Tenants())
    handler = app.job(anything)
    assert policy_of(handler, 7) == {"group": "7", "weight": 2}
    assert policy_of(handler.options(weight=1, sequence="s"), 7) == {"group": "7", "sequence": "s"}
    assert policy_of(handler.options(group="own"), 7) == {"group": "own"}
    assert policy_of(handler, None) is None
    assert b"policy" not in handler.callback_head("on_complete", "id", "name")


def test_refused_combinations_name_the_remedy():
    app = App("memory:")
    for other in ({"debounce": 1}, {"offline": True}):
        with pytest.raises(ConfigError, match="sequence"):
            app.job(sequence="s", **other)(anything)
    with pytest.raises(ConfigError, match="unique=False"):
        app.job(name="debounced", debounce=1)(anything).options(debounce=False, sequence="s")
    handler = app.job(group="g", weight=2, sequence="s")(anything)
    with pytest.raises(ConfigError, match=r"anything.options\(group=False, sequence=False\)"):
        app.batch(on_complete=handler)
    app.batch(on_complete=handler.options(group=False, sequence=False))


def test_steps_schedules_envelopes_and_inbox_files_keep_the_options():
    options = {"group": "g}", "weight": 2, "sequence": 7, "halt_on_dead": True}
    stored = {"group": "g}", "weight": 2, "sequence": "7", "halt": True}
    app = App("memory:")
    handler = app.job(**options)(anything)
    app.schedule(handler, every=60)
    envelope = {"job": "anything", **options}
    [lines] = pack_files([("default", handler._new_job((), {}, None))], None, 5000, maybe=False)
    spooled, foreign = parse_file(lines[0] + json.dumps(envelope).encode(), "0" * 24, 5)
    rows = [
        handler._reporting_job((), {}).row,
        app.registry.schedules["anything"].row,
        parse_envelope(envelope, JobOptions(), now_ms=0, max_payload=999)[1].row,
        foreign.job.row,
    ]
    assert [json.loads(row)["policy"] for row in rows] == [stored] * 4
    assert json.loads(spooled.job.row)["policy"] == stored | {"since": 5}
