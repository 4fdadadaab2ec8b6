"""The modules that a process imports to send its first job. Some programs fork a new process for each send."""

import json
import subprocess
import sys

import pytest

from tests.support.commands import environment
from tests.support.dependencies import require
from tests.support.servers import flavours
from tests.support.waiting import DEADLINE_S

pytestmark = [pytest.mark.process, pytest.mark.cold]

#: The most modules of batchq, slightly above the measured numbers. A commit that raises one must say why.
BUDGETS = {"native": 184, "celery": 196}
#: Only retries, spooling, remote control and workers need these.
UNWANTED = ("tenacity", "sqlite3", "batchq.spool.inbox", "batchq.master", "batchq.worker", "celery.worker.control")

PROGRAMS = {
    "native": "import batchq; batchq.App(URL, prefix=PREFIX).enqueue('work')",
    "celery": """
from celery import Celery
app = Celery(broker=URL, broker_transport="batchq.celery:Transport")
app.conf.broker_transport_options = {"global_keyprefix": PREFIX}
app.send_task("work")
""",
}


@pytest.mark.parametrize("kind", BUDGETS)
def test_first_send_imports_only_what_it_needs(kind, servers, prefix, tmp_path):
    if kind == "celery":
        require("celery")
    head = f"URL, PREFIX = {servers.get(flavours()[0]).url!r}, {prefix!r}"
    code = f"{head}\n{PROGRAMS[kind]}\nimport json, sys; print(json.dumps(list(sys.modules)))"
    env = environment(BATCHQ_SPOOL=str(tmp_path / "spool"), BATCHQ_FALLBACK_EPHEMERAL="true")
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.returncode == 0, done.stderr
    modules = json.loads(done.stdout)
    assert [name for name in UNWANTED if name in modules] == []
    assert sum(name.partition(".")[0] == "batchq" for name in modules) <= BUDGETS[kind]
