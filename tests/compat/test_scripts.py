"""A running process does not depend on the Lua files, which an installer may replace."""

from pathlib import Path

import pytest

import batchq

from .deployment import Deployment

PACKAGE = Path(batchq.__file__).parent
REMOVE_AND_CANCEL = """
import shutil
import pytest
from tasks import app, record
job = record.enqueue("a")
shutil.rmtree("site/batchq/lua")
print(app.cancel(job.id).name)
"""


@pytest.mark.process
@pytest.mark.gate
def test_current_code_keeps_its_scripts_when_the_files_change(tmp_path, redis_server, prefix):
    deployment = Deployment(tmp_path, redis_server.url, prefix)
    deployment.install(PACKAGE)
    assert deployment.python("-c", REMOVE_AND_CANCEL) == "CANCELLED\n"
