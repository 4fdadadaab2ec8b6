"""0.1.0 workers run jobs that have a schedule or a checkpoint."""

import pytest

from batchq.core.checkpoint import pack_checkpoint
from batchq.features.schedules.queries import list_schedules, run_schedule
from batchq.features.schedules.scheduler import schedulers
from batchq.job import Released
from tests.support.operations import register_worker, take

from .deployment import V0_1, has_commit


@pytest.mark.skipif(not has_commit(V0_1), reason=f"needs git and a history that contains commit {V0_1}")
@pytest.mark.parametrize("server", ["spool", "valkey"], indirect=True)
def test_a_released_worker_completes_a_scheduled_job_that_has_a_checkpoint(deployment, app):
    store, queue = app.store, "default"
    app.schedule(app.call("record"), cron="@yearly", args=["tick"], overlap=False)
    schedulers(store, app.registry.schedules.values())[0].run()
    job_id = run_schedule(store, "record")
    [claim] = take(store, register_worker(store, queue=queue), queue=queue)
    store.checkpoint(queue, "w1", claim, 1, pack_checkpoint(app.get(job_id).enqueued_ms, b"500", None))
    store.acknowledge(queue, "w1", [Released(claim)])
    assert app.get(job_id).cursor == 500

    deployment.install_commit(V0_1)
    deployment.cli("start", "tasks:app", "-n", "1", "--burst")
    assert deployment.runs() == ["tick"]

    run_schedule(store, "record")
    assert list_schedules(store)[0].runs == 2
    assert app.enqueue("record", ["same id"], job_id=job_id).get().cursor is None
