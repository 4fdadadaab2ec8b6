"""The defaults of every app, except those of imports, Django and Celery."""

import pytest

from batchq import App, Breaker, ConfigError, Selection, current_job
from batchq.webhooks import register
from tests.support.logs import reasons
from tests.webhooks.deliveries import SECRET
from tests.webhooks.deliveries import receiver as receiver


def test_defaults_argument_is_refused_with_the_upgrade_step():
    with pytest.raises(ConfigError, match=r'remove it.*"Action needed" for 0\.19\.0'):
        App(defaults="0.17")


@pytest.mark.parametrize(
    ("declared", "given", "queue"),
    [("reports", None, "reports"), ("default", None, "default"), (None, None, "rows"), ("reports", "rows", "rows")],
)
def test_callback_runs_in_its_declared_queue(declared, given, queue):
    app, seen = App("memory:"), []
    load = app.job(name="load", queue="rows")(lambda: None)
    report = app.job(name="report", queue=declared)(lambda batch: seen.append(current_job().queue))
    with app.testing() as jobs:
        with app.batch(on_complete=report.options(queue=given), on_success=report.options(queue=given)):
            load.enqueue()
        jobs.run_pending()
    assert seen == [queue, queue]


@pytest.mark.parametrize(("options", "dead"), [({}, [400, 410, 422]), ({"dead_statuses": [404]}, [404])])
def test_statuses_that_end_a_delivery(receiver, options, dead):
    app = App("memory:")
    deliver = register(app, private=True, **options)
    with app.testing() as jobs:
        refs = {code: deliver.enqueue(f"{receiver.url}/status/{code}", {}) for code in (301, 400, 404, 410, 422, 429)}
        jobs.run_pending()
        assert [code for code, ref in refs.items() if ref.status() == "dead"] == dead


@pytest.mark.parametrize(("options", "requests"), [({}, 20), ({"breaker": Breaker()}, 5), ({"breaker": None}, 22)])
def test_failures_that_open_a_webhooks_circuit(receiver, options, requests):
    app = App("memory:")
    deliver = register(app, private=True, **options)
    with app.testing() as jobs:
        deliver.enqueue_many([(f"{receiver.url}/status/500", {})] * 22)
        jobs.run_pending()
    assert len(receiver.got) == requests


@pytest.mark.parametrize(
    ("options", "is_sent"),
    [
        ({"secrets": lambda url: None}, False),
        ({"secrets": lambda url: SECRET}, True),
        ({"secrets": lambda url: [], "allow_unsigned": True}, True),
        ({"secrets": [], "allow_unsigned": True}, True),
        ({}, True),
    ],
)
def test_delivery_without_a_secret_is_sent_only_if_that_is_allowed(receiver, options, is_sent):
    app = App("memory:")
    deliver = register(app, private=True, **options)
    with app.testing(inline=True):
        deliver.enqueue(f"{receiver.url}/status/204", {})
        errors = [job.errors[0]["error"] for job in app.jobs(state="dead")]
    assert len(receiver.got) == is_sent
    assert ["allow_unsigned=True" in error for error in errors] == [True] * (not is_sent)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"secrets": []}, "secrets is empty"),
        ({"secrets": iter(())}, "secrets is empty"),
        ({"allow_unsigned": False}, "secrets is empty"),
        ({"allow_unsigned": "no"}, "expected True or False"),
    ],
)
def test_webhook_that_could_never_sign_is_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        register(App("memory:"), **options)


def app_with_hooks(seen, **settings):
    app = App("memory:", **settings)
    for in_tests in (None, True, False):
        for event, add in (("start", app.on_worker_start), ("stop", app.on_worker_stop)):

            def hook(call=(event, in_tests)):
                seen.append(call)

            hook.__qualname__ = f"{event}_{in_tests}"
            add(in_tests=in_tests)(hook)
    return app, app.job(name="divide", max_attempts=1)(lambda n: 1 / n)


def test_hooks_that_run_in_tests(caplog):
    app, divide = app_with_hooks(seen := [])
    with app.testing(inline=True):
        divide.enqueue(1)
    assert seen == [("start", True), ("stop", True)]
    assert not reasons(caplog, "hook_skipped")


def test_each_test_with_a_failure_names_the_skipped_start_hooks(caplog):
    app, divide = app_with_hooks([])
    for _ in range(2):
        with app.testing(inline=True):
            divide.enqueue_many([(0,), (0,)])
    assert ["these start hooks: start_None. " in why for why in reasons(caplog, "hook_skipped")] == [True, True]


def test_eager_mode_still_runs_hooks():
    app, divide = app_with_hooks(seen := [], eager=True)
    with app:
        divide.enqueue(1)
        assert seen == [("start", None), ("start", True)]


def test_filters_apply_together_with_a_selection():
    app, selection = App("memory:"), Selection(job_group="acme")
    with app.testing() as jobs:
        for name, group in (("report", "acme"), ("invoice", "acme"), ("report", "globex")):
            app.enqueue(name, group=group)
        jobs.advance("1h")
        assert len(list(app.jobs(job="report", selection=selection))) == 1
        assert list(app.jobs(since="1m", selection=selection)) == []
        assert app.purge(state="pending", older_than="2h", selection=selection) == 0
        assert app.purge(state="pending", selection=Selection(older_than_ms=7_200_000)) == 0
        assert app.purge(state="pending", job="report", selection=selection) == 1


def test_filter_with_two_values_is_refused():
    app = App("memory:")
    with app.testing():
        assert list(app.jobs(job="report", selection=Selection(job="report"))) == []
        with pytest.raises(ConfigError, match="older_than: the selection has another value"):
            app.purge(state="dead", older_than="1h", selection=Selection(older_than_ms=1))
