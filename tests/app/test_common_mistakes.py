"""Awaiting a blocking call, passing a handler for its name, and passing a string for a list."""

import asyncio
import inspect
import warnings
from datetime import UTC, datetime
from decimal import Decimal
from ipaddress import ip_network

import pytest

from batchq import App, ConfigError, JobRef, Limit, current_job
from batchq.features.imports.api import Import
from tests.support.dependencies import require


@pytest.fixture
def app():
    with App("memory:") as app:
        yield app


@pytest.fixture
def send(app):
    return app.job(name="send", queue="mail", rate="5/s")(lambda to=None: None)


def test_awaited_enqueue_stores_one_job_and_warns(app, send):
    async def view():
        refs = [await send.enqueue(1), await send.options(priority=1).enqueue_in(5, **{"to": 1})]  # noqa: PIE804
        return [*refs, await app.enqueue("send")], await send.enqueue_many([(1,)])

    with pytest.warns(RuntimeWarning) as caught:
        refs, many = asyncio.run(view())
    remedies = [str(one.message).split("`")[-2] for one in caught]
    assert remedies == [f"await {name}(...)" for name in ("aenqueue", "aenqueue_in", "aenqueue", "aenqueue_many")]
    assert {one.filename for one in caught} == {__file__}
    assert [type(ref) for ref in refs] == [JobRef] * 3
    assert (many.created, inspect.isawaitable(many), len(list(app.jobs()))) == (1, False, 4)


def test_awaited_enqueue_at_stores_its_job(app, send):
    async def view():
        return await send.enqueue_at(datetime.now(UTC))

    with pytest.warns(RuntimeWarning, match=r"enqueued anyway.*await aenqueue_at"):
        ref = asyncio.run(view())
    assert [job.id for job in app.jobs()] == [ref.id]


def test_references_that_are_not_awaited_are_not_awaitable(app, send):
    async def same(value):
        return value

    async def view():
        return [send.enqueue(), await same(send.enqueue()), await asyncio.to_thread(send.enqueue)]

    with warnings.catch_warnings(action="error"):
        refs = asyncio.run(view())
    assert not any(inspect.isawaitable(ref) or hasattr(ref, "__await__") for ref in refs)


def test_runs_and_imports_have_async_forms(app, tmp_path):
    add = app.job(name="add", result=True)(lambda n: n)
    (tmp_path / "rows.csv").write_text("n\n1\n")

    async def main():
        async with app.testing():
            imported = await app.aimport_file(tmp_path / "rows.csv", add)
            assert (await imported.await_finished("1m")).rows == 1
            assert [row[-1] for row in (await imported.aresults()).rows] == ["1"]
            assert list((await imported.afailed()).rows) == []
            assert [run.handler for run in await app.aruns(handler=add)] == ["add"]

    asyncio.run(main())


def test_every_method_that_uses_the_store_has_an_async_form():
    from batchq.features.batches.api import Batch
    from batchq.features.feeds.declared import Feed
    from batchq.features.workflows.api import Workflow
    from batchq.features.workflows.builder import Step

    local = {
        *("add", "add_middleware", "after", "allow_failure", "batch", "call", "close", "configure"),
        *("current_workflow", "feed", "immediately", "job"),
        *("limit_queue", "never_create_spool", "on_dead", "on_worker_start", "on_worker_stop", "pool"),
        *("pack_result", "schedule", "testing", "workflow"),
    }
    for kind in (App, JobRef, Batch, Workflow, Step, Import, Feed):
        methods = {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if name[0] != "_"}
        twins = {name: "await_finished" if name == "wait" else f"a{name}" for name in methods}
        blocking = methods - local - set(twins.values())
        assert {name for name in blocking if twins[name] not in methods} == set(), kind


def test_a_handler_can_stand_for_its_name(app, send):
    job = app.enqueue(send.options(priority=3), [1]).get()
    assert (job.job, job.queue, job.priority, job.args) == ("send", "mail", 3, [1])
    assert app.call(send).name == "send"
    assert [one.id for one in app.jobs(job=send)] == [job.id]
    app.set_limit(send, rate="1/s")
    assert app.reset_limit(send)
    assert app.purge(state="pending", job=send) == 1


def test_what_cannot_stand_for_a_name_is_refused_with_the_remedy(app, send):
    for call in (app.enqueue, lambda job: app.purge(state="pending", job=job)):
        with pytest.raises(ConfigError, match=r"@app\.job"):
            call(print)
    with pytest.raises(ConfigError, match=r"send\.enqueue\(\.\.\.\)"):
        app.enqueue(send.bind(1))
    with pytest.raises(ConfigError, match="another app"):
        App("memory:").enqueue(send)
    for call in (app.get_schedule, app.delete_schedule, app.run_schedule, lambda gate: app.open_circuit(gate, "mail")):
        with pytest.raises(ConfigError, match=r"handler\.name"):
            call(send)
    for call in (app.get, app.ref, app.cancel, app.run_now, lambda ref: app.requeue([ref])):
        with pytest.raises(ConfigError, match=r"ref\.id"):
            call(send.enqueue())


@pytest.mark.parametrize("limits", ["100/s", Limit("100/s")])
def test_limits_must_be_a_list(app, limits):
    with pytest.raises(ConfigError, match=r"a list of Limit.*100/s"):
        app.job(limits=limits)(print)


def test_ingress_headers_must_be_a_list():
    from batchq.ingress.sources import Source

    with pytest.raises(ConfigError, match="headers"):
        Source(headers="x-git-*")


@pytest.mark.parametrize("allow", ["127.0.0.1", ip_network("127.0.0.0/8")])
def test_allow_takes_one_network(allow):
    require("aiohttp", "certifi")
    from batchq.webhooks.urls import networks

    assert networks(allow) == (ip_network(allow),)


def test_webhook_options_are_those_of_a_handler():
    require("aiohttp", "certifi")
    from batchq.webhooks.handler import DeliveryOptions, register

    left_out = inspect.signature(App.job).parameters.keys() - inspect.signature(register).parameters.keys()
    assert left_out - DeliveryOptions.__optional_keys__ == {
        "self",
        "function",
        "threads",
        "batch",
        "linger",
        "bisect",
        "durable",
    }


def test_no_annotation_is_suggested_where_none_can_help(app):
    require("aiohttp", "certifi")
    from batchq.webhooks import register

    with pytest.raises(TypeError, match=r"amount: Decimal .* send str\(value\)$"):
        register(app).enqueue("http://127.0.0.1/hook", {"amount": Decimal(1)})
    save = app.job(name="save")(lambda: current_job().checkpoint(Decimal(1)))
    with app.testing(inline=True, raises=True), pytest.raises(TypeError, match=r"send str\(value\)$"):
        save.enqueue()
    with pytest.raises(ConfigError, match=r"send str\(value\)$"):
        app.requeue(save.enqueue().id, args=[Decimal(1)])
