"""Arguments that a call hides with argsrepr or kwargsrepr."""

import base64
import json
from datetime import UTC, datetime
from uuid import UUID

import pytest

from batchq.core.reporting.masked_jobs import mask_job
from batchq.core.reporting.masking import HIDDEN_KEY
from tests.support.dependencies import require

require("starlette", "jinja2")

from batchq.dashboard.forms import why_not_editable  # noqa: E402
from batchq.dashboard.redaction import Redactor  # noqa: E402

SECRET = "made-up-4711"


def shown(site, result):
    return json.dumps(mask_job(site.jobs.get(result.id)).as_dict())


@pytest.mark.parametrize(
    "value", ["it's", 'a "b"\n', (1, (2,)), {1: None}, "x" * 5000, UUID(int=7), datetime(2030, 1, 2, tzinfo=UTC).date()]
)
def test_ordinary_arguments_are_shown(site, value):
    job = site.jobs.get(site.task("describe").delay(value).id)
    assert mask_job(job).args == list(job.args)


@pytest.mark.parametrize("levels", [None, 1, 2, 3, 4])
def test_only_hidden_arguments_are_hidden_at_any_repr_depth(site, levels):
    site.app.conf.task_repr_maxlevels = levels
    task, nested = site.task("describe"), {"secret": SECRET, "a": [{"b": [[1]]}]}
    for value in (nested, [UUID(int=7), nested], [nested, "x" * 5000]):
        for result in (task.delay(value), task.apply_async([value]), site.task("add").delay(1, y=value)):
            job = site.jobs.get(result.id)
            assert HIDDEN_KEY not in job.metadata
        assert SECRET not in shown(site, task.apply_async([value], argsrepr="(hidden, ...)"))


def test_hidden_arguments_of_later_steps_and_other_serializers_are_not_shown(site):
    hidden = site.task("describe").s(SECRET).set(argsrepr="(hidden,)")
    assert SECRET not in shown(site, (site.task("add").s(1, 2) | hidden).delay().parent)

    result = hidden.apply_async(serializer="pickle")
    body = site.jobs.get(result.id).metadata["celery"]["body"][0]
    assert SECRET.encode() in base64.b64decode(body)
    assert body not in shown(site, result)


def test_dashboard_neither_shows_nor_edits_hidden_arguments(site):
    job = site.jobs.get(site.task("describe").apply_async([SECRET], argsrepr="(hidden,)").id)
    redacted = Redactor(None).job(job)
    assert SECRET not in json.dumps(redacted.as_dict())
    assert why_not_editable(job, Redactor(None))


def test_options_read_the_real_arguments(site):
    results = [site.task("sync").apply_async([name], argsrepr="(hidden,)") for name in "aba"]
    assert [result.state for result in results] == ["PENDING", "PENDING", "REVOKED"]


@pytest.mark.process
def test_commands_and_history_hide_the_arguments_of_every_attempt(site):
    task, hide = site.task("count_up"), {"kwargsrepr": "{'padding': 'hidden'}"}
    in_place = task.apply_async([0, 9], {"padding": SECRET}, **hide)
    task.apply_async([0, 1], {"padding": SECRET, "priority": 3}, **hide)
    text = site.burst("--log-level", "debug")
    site.env["BATCHQ_APP"] = "shop:app"
    for command in (["runs", "--json"], ["show", in_place.id], ["show", in_place.id, "--json"], ["jobs", "--json"]):
        output = site.run("batchq", *command)
        assert "'hidden'" in output
        text += output
    assert SECRET not in text
    assert site.jobs.get(in_place.id).kwargs == {"padding": SECRET}
    assert SECRET in site.run("batchq", "export", "--state", "dead")


@pytest.mark.parametrize("options", [{}, {"countdown": 5}])
def test_positional_password_is_masked(site, options):
    @site.app.task(name="log_in", shared=False, bind=True, autoretry_for=[OSError])
    def log_in(self, user, password): ...

    result = log_in.apply_async(["ann", SECRET], **options)
    assert mask_job(site.jobs.get(result.id)).args == ["ann", "***"]
    assert SECRET not in shown(site, result)
