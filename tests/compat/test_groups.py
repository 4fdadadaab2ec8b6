"""0.2.0 refuses groups and sequences, and its imports resume without them."""

import json
import subprocess
import sys

import pytest

from batchq import State
from tests.support.waiting import until

from .deployment import V0_2, has_commit

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not has_commit(V0_2), reason=f"needs git and a history that contains commit {V0_2}"),
]


def test_0_2_pool_stops_at_the_first_job_with_a_sequence(deployment, app):
    deployment.install_commit(V0_2)
    with deployment.running("start", "tasks:app", "-n", "1", "--shutdown-timeout", "1s") as master:
        app.enqueue("record", ["plain"], result=True).result(60)
        app.call("record").options(sequence="s").enqueue_many([("first",), ("second",)])
        until(lambda: master.poll() is not None, "the master exits")
        assert master.returncode == 1
    with pytest.raises(AssertionError, match=r"version|schema"):
        deployment.cli("start", "tasks:app", "--burst")
    assert deployment.runs() == ["plain"]
    deployment.use_current_code()
    deployment.cli("start", "tasks:app", "--burst", "-n", "2")
    assert deployment.runs() == ["plain", "first", "second"]


@pytest.mark.parametrize("server", ["spool"], indirect=True)
def test_0_2_import_resumes_with_its_policy_and_its_envelope_keys(deployment, app):
    (deployment.folder / "keyed.py").write_text(
        "from batchq import App\napp = App()\napp.job(name='load', unique=lambda n: n)(lambda n: None)\n"
    )
    (deployment.folder / "rows.ndjson").write_text("[1]\n[2]\n")
    (deployment.folder / "jobs.ndjson").write_text('{"job":"a","group":"g"}\n{"job":"b"}\n')

    def import_both():
        for flags in (["rows.ndjson", "--job", "load", "--app", "keyed:app"], ["jobs.ndjson", "--envelope"]):
            command = [sys.executable, "-m", "batchq", "import", *flags, "--json"]
            done = subprocess.run(command, cwd=deployment.folder, env=deployment.env, capture_output=True, check=False)
            summary = json.loads(done.stdout.splitlines()[-1])
            yield summary["enqueued"], summary["earlier"], summary["rejected"]

    deployment.install_commit(V0_2)
    assert list(import_both()) == [(2, 0, 0), (1, 0, 1)]
    deployment.use_current_code()
    assert list(import_both()) == [(0, 2, 0), (0, 1, 1)]
    assert [job.job for job in app.jobs(state=State.PENDING)] == ["load", "load", "b"]
