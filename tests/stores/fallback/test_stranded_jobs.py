"""An accepted job arrives whatever its due time, and wherever the program's working directory is."""

from contextlib import chdir
from datetime import UTC, datetime

import pytest

from batchq import App
from batchq.core.storage.store import RetentionPeriods
from batchq.stores.fallback.forward import RedisDrain
from tests.compat.deployment import Deployment
from tests.support.servers import free_port

MOVING_APP = """
from contextlib import chdir
from tasks import app, record

@app.job
def move():
    with chdir("elsewhere"):
        record.enqueue("child")
"""


def app_in_outage(spool):
    return App(f"redis://127.0.0.1:{free_port()}/0", spool=str(spool), fallback_ephemeral=True, enqueue_timeout=0.1)


def test_spooled_job_with_a_time_before_1970_is_due_at_once(store, spool):
    with app_in_outage(spool) as app:
        assert app.call("work").enqueue_at(datetime.min.replace(tzinfo=UTC)).spooled
    assert RedisDrain(store, spool, RetentionPeriods(), everything=True).run().jobs == 1
    store.promote("default")
    assert store.stats("default").counts["pending"] == 1


def test_relative_fallback_spool_stays_where_the_store_was_opened(tmp_path):
    (tmp_path / "elsewhere").mkdir()
    with chdir(tmp_path), app_in_outage("jobs") as app:
        assert app.store
        with chdir("elsewhere"):
            app.enqueue("work")
    assert len(list(tmp_path.glob("jobs/inbox/new/*"))) == 1


@pytest.mark.process
def test_handler_that_changes_its_directory_enqueues_into_the_pools_spool(tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "moving.py").write_text(MOVING_APP)
    host = Deployment(tmp_path, "spool:jobs")
    with App(f"spool:{tmp_path}/jobs") as app:
        app.enqueue("move")
    host.cli("start", "moving:app", "-n", "1", "--burst")
    assert host.runs() == ["child"]
