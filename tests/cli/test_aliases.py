"""Standard names of commands, settings and attributes, and their aliases."""

import json

import pytest

import batchq
from batchq import App, ConfigError, Selection
from batchq.core.config import load


@pytest.mark.parametrize(
    ("open_", "show", "close"), [("limits open", "gates", "mend"), ("trip", "limits", "limits close")]
)
def test_circuit_commands_work_under_both_names(run, tmp_path, open_, show, close):
    url = ("--url", f"spool:{tmp_path / 'spool'}")
    run("enqueue", "send", "--no-check", "-q", "mail", *url).ended(0)
    run(*open_.split(), "mail", "send", *url).ended(0)
    assert json.loads(run(show, "--json", *url).ended(0).out)["phase"] == "open"
    run(*close.split(), "mail", "send", *url).ended(0)
    assert '"open"' not in run(show, "--json", *url).ended(0).out
    run("limits", *url, "open", "mail", "send").refused(2, "after set, reset, open or close")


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
