"""0.1.0 workers share a store with producers that use unique keys and deadlines."""

import shutil

import pytest

from batchq.core.clock import SYSTEM, ManualClock
from batchq.spool.inbox import drop
from tests.support.waiting import until

from .deployment import V0_1, has_commit

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not has_commit(V0_1), reason=f"needs git and a history that contains commit {V0_1}"),
]


# 0.1.0 workers cannot start on Redis 8.6.2 or later.
@pytest.mark.parametrize("server", ["spool", "valkey"], indirect=True)
def test_released_worker_frees_keys_and_leaves_deadlines_to_newer_workers(deployment, app):
    deployment.install_commit(V0_1)
    deployment.env["BATCHQ_FALLBACK_EPHEMERAL"] = "true"
    timely = app.enqueue("record", ["timely"], expires=3600, result=True)
    unique = app.enqueue("record", ["unique"], unique="k", result=True)
    # The released master takes this job from the inbox.
    late = app.call("record").options(expires=3600)._new_job(("late",), {}, None)
    drop(str(deployment.spool), [("default", late)], clock=ManualClock(SYSTEM.now_us() // 1000 - 7_200_000))

    with deployment.running("start", "tasks:app", "-n", "1") as master:
        unique.result(60)
        again = app.enqueue("record", ["again"], unique="k", result=True)
        again.result(60)
        until(
            lambda: all((job := app.get(job_id)) and job.forgiven for job_id in (timely.id, late.id)),
            "the jobs with deadlines are postponed",
        )
        master.terminate()
        assert master.wait(60) == 0
    assert deployment.runs() == ["unique", "again"]

    shutil.rmtree(deployment.site)
    with deployment.running("start", "tasks:app", "-n", "1"):
        timely.result(60)
        until(lambda: app.get(late.id).reason == "expired", "the late job expires")
        app.requeue(late.id)
        until(lambda: deployment.runs() == ["unique", "again", "timely", "late"], "the requeued job runs")
