"""The imports of 0.2.0 resume without groups and sequences, which it lacked."""

import json
import subprocess
import sys

import pytest

from batchq import State

from .deployment import V0_2, has_commit

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not has_commit(V0_2), reason=f"needs git and a history that contains commit {V0_2}"),
]


@pytest.mark.parametrize("server", ["spool"], indirect=True)
def test_0_2_import_resumes_with_its_policy_and_its_envelope_keys(deployment, app):
    (deployment.folder / "keyed.py").write_text(
        "from batchq import App\napp = App()\napp.job(name='load', unique=lambda n: n)(lambda n: None)\n"
    )
    (deployment.folder / "rows.ndjson").write_text("[1]\n[2]\n")
    (deployment.folder / "jobs.ndjson").write_text('{"job":"a","group":"g"}\n{"job":"b"}\n')

    def import_both(*without_app):
        for flags in (
            ["rows.ndjson", "--job", "load", "--app", "keyed:app"],
            ["jobs.ndjson", "--envelope", *without_app],
        ):
            command = [sys.executable, "-m", "batchq", "import", *flags, "--json"]
            done = subprocess.run(command, cwd=deployment.folder, env=deployment.env, capture_output=True, check=False)
            summary = json.loads(done.stdout.splitlines()[-1])
            yield summary["enqueued"], summary["earlier"], summary["rejected"]

    deployment.install_commit(V0_2)
    assert list(import_both()) == [(2, 0, 0), (1, 0, 1)]
    deployment.use_current_code()
    assert list(import_both("--no-check")) == [(0, 2, 0), (0, 1, 1)]
    assert [job.job for job in app.jobs(state=State.PENDING)] == ["load", "load", "b"]
