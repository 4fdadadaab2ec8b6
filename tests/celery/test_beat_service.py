"""`celery beat` beside a pool."""

import subprocess
import sys

import pytest

from tests.support.celery_site import opened
from tests.support.servers import die_with_parent
from tests.support.waiting import until

pytestmark = pytest.mark.process

ENTRIES = """
import sys

@app.task(name="tick")
def tick(entry):
    app.note(entry, batchq.current_job().schedule)

import batchq
entries = ["both", "beat only"] if "beat" in sys.argv else ["both"]
app.conf.beat_schedule = {name: {"task": "tick", "schedule": 0.3, "args": [name]} for name in entries}
"""


def test_beat_sends_only_the_entries_that_the_pool_lacks(servers, tmp_path):
    with opened(servers, tmp_path, ENTRIES) as site, site.pool("-n", "1"):
        site.until_noted("both")
        command = [sys.executable, "-m", "celery", "-A", "shop", "beat"]
        with subprocess.Popen(command, cwd=tmp_path, env=site.env, preexec_fn=die_with_parent) as beat:
            try:
                until(lambda: len(site.notes("beat only")) >= 3, "beat has sent its own entry")
            finally:
                beat.kill()
        # A job that `celery beat` sends has no schedule.
        assert all(site.notes("both"))
        assert not any(site.notes("beat only"))
