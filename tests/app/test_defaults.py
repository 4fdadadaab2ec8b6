"""`App(defaults=...)`: its values, and each default except those of imports, Django and Celery."""

from dataclasses import asdict

import pytest
from batchq.core.defaults import defaults_of

from batchq import App, Breaker, ConfigError, Selection, current_job
from batchq.core import config
from batchq.webhooks import register
from tests.support.logs import reasons
from tests.webhooks.deliveries import SECRET
from tests.webhooks.deliveries import receiver as receiver

#: Programs rely on these values, so they must never change. A later release adds fields, and values of its own.
RELEASED = {
    "converts_rows": (False, True),
    "callbacks_keep_queue": (False, True),
    "dead_statuses": (set(range(300, 500)) - {408, 425, 429}, {400, 410, 422}),
    "webhook_breaker": (asdict(Breaker(failures=5, reset=30)), asdict(Breaker(failures=20, reset=2))),
    "allows_unsigned": (True, False),
    "tasks_wait_for_commit": (False, True),
    "hooks_in_tests": (True, False),
    "combines_filters": (False, True),
    "celery_limits": (False, True),
    "celery_loads_django": (False, True),
    "refines_conversion": (False, False, True),
    "serves_routed_queues": (False, False, True),
}
ARGUMENT = "App(defaults='0.16')"


@pytest.mark.parametrize(
    ("version", "column"), [(None, 0), ("0.1", 0), ("0.9", 0), ("0.15", 0), ("0.16", 1), ("0.17", 2)]
)
def test_released_defaults_never_change(version, column):
    expected = {name: values[min(column, len(values) - 1)] for name, values in RELEASED.items()}
    assert asdict(defaults_of(version)) == expected | {"version": ("0.15", "0.16", "0.17")[column]}


@pytest.mark.parametrize("value", [0.16, True, "", "latest", "0.16.0", "v0.16", "0.016", " 0.16", "0.16\n"])
def test_wrong_value_is_refused(value):
    with pytest.raises(ConfigError, match=r'first two numbers of a release in quotes, such as "0\.17"'):
        App(defaults=value)


@pytest.mark.parametrize("value", ["0.100", "1.0"])
def test_value_of_a_later_release_is_refused(value):
    with pytest.raises(ConfigError, match=f"needs batchq {value} or later"):
        App(defaults=value)


def test_value_can_be_given_only_in_code(tmp_path):
    remedy = r"it belongs to the code, so pass it to App\(defaults="
    with pytest.raises(ConfigError, match=remedy):
        App("memory:").configure(defaults="0.16")
    with pytest.raises(ConfigError, match=remedy):
        config.load(environ={"BATCHQ_DEFAULTS": "0.16"})
    (tmp_path / "pyproject.toml").write_text('[tool.batchq]\ndefaults = "0.16"\n')
    with pytest.raises(ConfigError, match=remedy):
        config.load(environ={}, cwd=tmp_path)


@pytest.mark.parametrize(
    ("defaults", "declared", "given", "queue"),
    [
        ("0.16", "reports", None, "reports"),
        ("0.16", "default", None, "default"),
        ("0.16", None, None, "rows"),
        ("0.16", "reports", "rows", "rows"),
        (None, "reports", None, "rows"),
    ],
)
def test_callback_runs_in_its_declared_queue(caplog, defaults, declared, given, queue):
    app, seen = App("memory:", defaults=defaults), []
    load = app.job(name="load", queue="rows")(lambda: None)
    report = app.job(name="report", queue=declared)(lambda batch: seen.append(current_job().queue))
    with app.testing() as jobs:
        with app.batch(on_complete=report.options(queue=given), on_success=report.options(queue=given)):
            load.enqueue()
        jobs.run_pending()
    assert seen == [queue, queue]
    assert [ARGUMENT in why for why in reasons(caplog, "queue_ignored")] == [True] * (defaults is None)


@pytest.mark.parametrize(
    ("defaults", "options", "dead"),
    [("0.16", {}, [400, 410, 422]), ("0.16", {"dead_statuses": [404]}, [404]), (None, {}, [301, 400, 404, 410, 422])],
)
def test_statuses_that_end_a_delivery(receiver, defaults, options, dead):
    app = App("memory:", defaults=defaults)
    deliver = register(app, private=True, **options)
    with app.testing() as jobs:
        refs = {code: deliver.enqueue(f"{receiver.url}/status/{code}", {}) for code in (301, 400, 404, 410, 422, 429)}
        jobs.run_pending()
        assert [code for code, ref in refs.items() if ref.status() == "dead"] == dead


@pytest.mark.parametrize(
    ("defaults", "options", "requests"),
    [("0.16", {}, 20), ("0.16", {"breaker": Breaker()}, 5), ("0.16", {"breaker": None}, 22), (None, {}, 5)],
)
def test_failures_that_open_a_webhooks_circuit(receiver, defaults, options, requests):
    app = App("memory:", defaults=defaults)
    deliver = register(app, private=True, **options)
    with app.testing() as jobs:
        deliver.enqueue_many([(f"{receiver.url}/status/500", {})] * 22)
        jobs.run_pending()
    assert len(receiver.got) == requests


@pytest.mark.parametrize(
    ("defaults", "options", "is_sent"),
    [
        ("0.16", {"secrets": lambda url: None}, False),
        ("0.16", {"secrets": lambda url: SECRET}, True),
        ("0.16", {"secrets": lambda url: [], "allow_unsigned": True}, True),
        ("0.16", {"secrets": [], "allow_unsigned": True}, True),
        ("0.16", {}, True),
        (None, {"secrets": lambda url: None, "allow_unsigned": False}, False),
    ],
)
def test_delivery_without_a_secret_is_sent_only_if_that_is_allowed(receiver, caplog, defaults, options, is_sent):
    app = App("memory:", defaults=defaults)
    deliver = register(app, private=True, **options)
    with app.testing(inline=True):
        deliver.enqueue(f"{receiver.url}/status/204", {})
        errors = [job.errors[0]["error"] for job in app.jobs(state="dead")]
    assert len(receiver.got) == is_sent
    assert ["allow_unsigned=True" in error for error in errors] == [True] * (not is_sent)
    assert not reasons(caplog, "unsigned_delivery")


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
        register(App("memory:", defaults="0.16"), **options)


def app_with_hooks(seen, **settings):
    app = App("memory:", **settings)
    for in_tests in (None, True, False):
        for event, add in (("start", app.on_worker_start), ("stop", app.on_worker_stop)):

            def hook(call=(event, in_tests)):
                seen.append(call)

            hook.__qualname__ = f"{event}_{in_tests}"
            add(in_tests=in_tests)(hook)
    return app, app.job(name="divide", max_attempts=1)(lambda n: 1 / n)


@pytest.mark.parametrize(("defaults", "run"), [("0.16", [True]), (None, [None, True])])
def test_hooks_that_run_in_tests(caplog, defaults, run):
    app, divide = app_with_hooks(seen := [], defaults=defaults)
    with app.testing(inline=True):
        divide.enqueue(1)
    assert seen == [(event, in_tests) for event in ("start", "stop") for in_tests in run]
    assert not reasons(caplog, "hook_skipped")


def test_each_test_with_a_failure_names_the_skipped_start_hooks(caplog):
    app, divide = app_with_hooks([], defaults="0.16")
    for _ in range(2):
        with app.testing(inline=True):
            divide.enqueue_many([(0,), (0,)])
    assert ["these start hooks: start_None. " in why for why in reasons(caplog, "hook_skipped")] == [True, True]


def test_eager_mode_still_runs_hooks():
    app, divide = app_with_hooks(seen := [], defaults="0.16", eager=True)
    with app:
        divide.enqueue(1)
        assert seen == [("start", None), ("start", True)]


@pytest.mark.parametrize(("defaults", "matches"), [("0.16", 1), (None, 2)])
def test_filters_apply_together_with_a_selection(caplog, defaults, matches):
    app, selection = App("memory:", defaults=defaults), Selection(job_group="acme")
    with app.testing() as jobs:
        for name, group in (("report", "acme"), ("invoice", "acme"), ("report", "globex")):
            app.enqueue(name, group=group)
        jobs.advance("1h")
        assert len(list(app.jobs(job="report", selection=selection))) == matches
        if defaults:
            assert list(app.jobs(since="1m", selection=selection)) == []
            assert app.purge(state="pending", older_than="2h", selection=selection) == 0
            assert app.purge(state="pending", selection=Selection(older_than_ms=7_200_000)) == 0
        assert app.purge(state="pending", job="report", selection=selection) == matches
    assert [ARGUMENT in why for why in reasons(caplog, "filters_ignored")] == [True, True] * (defaults is None)


def test_filter_with_two_values_is_refused():
    app = App("memory:", defaults="0.16")
    with app.testing():
        assert list(app.jobs(job="report", selection=Selection(job="report"))) == []
        with pytest.raises(ConfigError, match="older_than: the selection has another value"):
            app.purge(state="dead", older_than="1h", selection=Selection(older_than_ms=1))
