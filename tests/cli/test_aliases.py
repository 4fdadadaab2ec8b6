"""Standard names of commands, settings and attributes, and their aliases."""

import pytest

import batchq
from batchq import App, ConfigError, Selection
from batchq.core.settings.config import load


def test_limits_takes_its_options_after_the_subcommand(run, tmp_path):
    run("limits", "--url", f"spool:{tmp_path}", "open", "mail", "send").refused(2, "after set, reset, open or close")


def test_settings_are_accepted_under_their_aliases(tmp_path):
    (tmp_path / "pyproject.toml").write_text('[tool.batchq]\njob_id_ttl = "2h"\nmark_ttl = "1h"')
    settings = load(environ={"BATCHQ_IDEMPOTENCY_TTL": "3h"}, cwd=tmp_path)
    assert (settings.remember_ms, settings.mark_ttl_ms) == (7_200_000, 10_800_000)
    assert App("memory:", job_id_ttl=5).settings.remember_ms == 5000
    with pytest.raises(ConfigError, match=r"^idempotency_ttl"):
        App(idempotency_ttl="soon")


def test_python_api_accepts_the_standard_names():
    app = App("memory:")
    with app.batch() as batch:
        ref = app.enqueue("send")
    batch.close()
    assert [job.uncounted_claims for job in app.jobs(selection=Selection("send"))] == [0]
    assert app.purge(state="pending", selection=Selection("other")) == 0
    assert app.cancel(ref.id) is batchq.ResultCode.CANCELLED


def test_config_shows_standard_names_and_keeps_its_json_keys(run):
    env = {"BATCHQ_REMEMBER": "2h"}
    rows = [line.split() for line in run("config", "job_id_ttl", "mark_ttl", env=env).ended(0).out.splitlines()[1:]]
    assert rows == [
        ["job_id_ttl", "2h", "BATCHQ_REMEMBER", "--job-id-ttl", "BATCHQ_JOB_ID_TTL"],
        ["idempotency_ttl", "7d", "default", "--idempotency-ttl", "BATCHQ_IDEMPOTENCY_TTL"],
    ]
    assert {"remember", "mark_ttl"} <= set(run("config", "--json").json)
    assert set(run("config", "job_id_ttl", "mark_ttl", "--json").json) == {"job_id_ttl", "mark_ttl"}


def test_error_group_is_selected(run, scene):
    scene.dead("a", error="one")
    scene.dead("b", error="two")
    [group] = [one["id"] for one in run("dead", "--json").lines if one["error"] == "two"]
    assert [job["id"] for job in run("jobs", "--error-group", group, "--json").ended(0).lines] == ["b"]
    run("jobs", "--error-group", "acme").ended(0, "use --job-group", "no job in error group acme")
