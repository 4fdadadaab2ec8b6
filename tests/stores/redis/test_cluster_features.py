"""Schedules, unique jobs, expiry, checkpoints and the dashboard, with a real pool on a Cluster."""

from contextlib import ExitStack

import pytest
from starlette.testclient import TestClient

from batchq import App, State
from batchq.dashboard import Dashboard
from tests.support.cluster import queues_apart
from tests.support.rig import opened
from tests.support.sequences import APP as SEQUENCES_APP
from tests.support.sequences import check_order, enqueue_sequences
from tests.support.servers import flavours
from tests.support.topology import Cluster

APP = """
@app.job(result=True, backoff=fixed(0.01), queue="{0}")
def resumes():
    job = current_job()
    if job.cursor is None:
        job.checkpoint(500)
        raise ValueError("the first attempt fails")
    return job.cursor

@app.job(queue="{1}")
def tick(): ...

app.schedule(tick, every=0.2)
"""


@pytest.mark.process
def test_features_work_across_cluster_nodes(tmp_path, prefix):
    with ExitStack() as stack:
        cluster = Cluster(flavours()[0])
        stack.callback(cluster.stop)
        first, second, third = queues_apart(cluster, prefix)
        rig = stack.enter_context(opened(tmp_path, "redis", cluster.url, prefix))
        app = stack.enter_context(App(cluster.url, prefix=prefix, fallback=None))
        rig.app(APP.format(first, second))
        holder, duplicate = (app.call("resumes").options(queue=first, unique="key").enqueue() for _ in range(2))
        assert (duplicate.id, duplicate.created) == (holder.id, False)
        late = app.call("tick").options(queue=third, expires=0.001).enqueue()

        rig.start("-q", first, "-q", second, "-q", third, queue=first)
        rig.until(lambda: holder.status() is State.COMPLETED and late.status() is State.DEAD, "both jobs end")
        rig.until(lambda: rig.stats(second).totals["completed"] >= 2, "two ticks")
        assert (holder.get().result, late.get().reason) == (500, "expired")

        for queue in (first, third):
            app.save_schedule(app.call("tick").options(queue=queue), name="stored", every=0.2)
            runs = app.get_schedule("stored").runs
            rig.until(lambda runs=runs: app.get_schedule("stored").runs > runs, "a tick of the stored schedule")
        assert [one.queue for one in app.schedules("stored")] == [third]
        assert app.delete_schedule("stored")

        client = TestClient(Dashboard(app, auth=lambda request: True), base_url="http://localhost")
        for page, text in {"/": first, "/jobs?state=dead": late.id, "/failures": "tick", "/schedules": "tick"}.items():
            assert text in client.get(page).raise_for_status().text


@pytest.mark.process
def test_groups_and_sequences_work_on_a_cluster(tmp_path, prefix):
    with ExitStack() as stack:
        cluster = Cluster(flavours()[0])
        stack.callback(cluster.stop)
        queues = queues_apart(cluster, prefix)[:2]
        rig = stack.enter_context(opened(tmp_path, "redis", cluster.url, prefix))
        app = stack.enter_context(App(cluster.url, prefix=prefix, fallback=None))
        rig.app(SEQUENCES_APP)
        rig.release()
        sequences = [ids for queue in queues for ids in enqueue_sequences(app, queue)]
        for queue in queues:
            assert app.stats()["queues"][queue]["backlogs"]["groups"]["largest"][0]["jobs"] == 2
        rig.start("-q", ",".join(queues), n=2, ready=False)
        for queue in queues:
            rig.until_counts(queue, done=60)
        check_order(rig, sequences)
