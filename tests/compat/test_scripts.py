"""An upgrade in place replaces the Lua files under running processes."""

import json
import re
import shutil
from pathlib import Path

import pytest

import batchq

from .deployment import RELEASE, Deployment, has_commit

PACKAGE = Path(batchq.__file__).parent
LOAD_ALL = """
import json
from batchq.redis.scripts import _GATED, VERBS, load
names = [*VERBS, "read/stats", "forward/adopt", *(f"gated/{name}" for name in _GATED)]
names.remove("claim")  # A master loads this one before it forks its first worker.
print(json.dumps({name: load(name).text.decode() for name in names}))
"""
REMOVE_AND_CANCEL = """
import shutil
from tasks import app, record
job = record.enqueue("a")
shutil.rmtree("site/batchq/lua")
print(app.cancel(job.id).name)
"""


def test_current_code_keeps_its_scripts_when_the_files_change(tmp_path, redis_server, prefix):
    deployment = Deployment(tmp_path, redis_server.url, prefix)
    deployment.env["BATCHQ_ENQUEUE_TIMEOUT"] = "30s"
    deployment.install(PACKAGE)
    assert deployment.python("-c", REMOVE_AND_CANCEL) == "CANCELLED\n"


@pytest.mark.skipif(not has_commit(RELEASE), reason=f"needs git and a history that contains commit {RELEASE}")
def test_released_loader_expands_current_scripts_completely(tmp_path):
    """The release reads each script on first use. One that fails midway on a missing name can lose jobs."""
    deployment = Deployment(tmp_path)
    deployment.install_commit(RELEASE)
    shutil.rmtree(deployment.site / "batchq/lua")
    shutil.copytree(PACKAGE / "lua", deployment.site / "batchq/lua")
    for name, text in json.loads(deployment.python("-c", LOAD_ALL)).items():
        assert "--! include" not in text, name
        code = re.sub(r"--.*", "", text)
        assert not re.search("VERSION_KEY|FORMAT_VERSION|queue_version", code), name
        for function in ("natural", "add", "advance", "nonzero"):
            first_use = re.search(rf"(local function )?\b{function}\(", code)
            assert first_use is None or first_use[1], f"{name} calls {function} before it is defined"
