"""Record the data of the last release in `data/`: `python -m tests.compat.generate [NAME...]`.

Needs the git history, the `test-apps` extra and Redis 7.0 on PATH. Without names, it writes the missing files.
To record an earlier release again, use the scenarios of the commit that first recorded it.
"""

import contextlib
import json
import sys
import tempfile
from pathlib import Path

from tests.support.servers import Server
from tests.support.shell import clear_settings

from . import scenario_0_4, snapshot
from .deployment import HERE, RELEASES, Deployment

#: Later releases cannot write the scenarios "0_16" and "0_18", because they convert the cells of imports differently,
#: nor "0_19", because they store no job before its commit.
SCENARIOS = ("", "-values", *(f"-0_{minor}" for minor in (*range(5, 13), 17, 20, 21)))
SNAPSHOTS = [f"{RELEASES[-1]}-{store}{scenario}" for store in ("spool", "redis") for scenario in SCENARIOS]
#: Worker ids, imports and Celery messages contain the host name.
HIDE_HOST = "import platform, socket\nplatform.node = socket.gethostname = lambda: 'example'\n"


def generate(name):
    commit, kind, *suffix = name.split("-")
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        server = Server("redis") if kind == "redis" else None
        deployment = Deployment(Path(folder), server and server.url)
        if server:
            stack.callback(server.stop)
            deployment.env["BATCHQ_FALLBACK_EPHEMERAL"] = "true"
        deployment.install_commit(commit)
        if kind == "redis":
            deployment.env["BATCHQ_ENQUEUE_TIMEOUT"] = "1s"  # The scenario includes an outage.
        (deployment.site / "tests").symlink_to(HERE.parent)
        (deployment.site / "sitecustomize.py").write_text(HIDE_HOST)
        scenario = "_".join(["tests.compat.scenario", *suffix])
        deployment.python("-m", scenario, str(server.pid if server else 0), timeout=600)
        expected = json.loads((deployment.folder / "expected.json").read_text())
        snapshot.save(name, deployment, server and server.client, expected)
        if not suffix:
            # The release continues its own jobs, to show the keys of the steps that have not run yet.
            first = scenario_0_4.read_step_keys(deployment)
            keys = scenario_0_4.finish_durable_jobs(deployment)
            assert keys["retried-after"] == first["retried-after"]
            assert keys["restarted-after"] != first["restarted-after"]
            snapshot.add_part(name, "step_keys", keys)


if __name__ == "__main__":
    clear_settings()
    for name in sys.argv[1:] or [name for name in SNAPSHOTS if not any(snapshot.DATA.glob(f"{name}.*"))]:
        generate(name)
