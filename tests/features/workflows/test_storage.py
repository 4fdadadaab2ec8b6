"""Workflows on a restricted or full Redis server, and in a restored spool."""

from contextlib import closing

import pytest

from batchq import App, StoreError, StoreFull, StoreVersion
from batchq.core.formats.states import State
from batchq.features.workflows.forwarder import forward
from batchq.job import Completed
from batchq.spool import SpoolStore
from batchq.spool.tools import dump, salvage
from tests.support.outages import documented_rights, flavour, serve, short_wait

__all__ = ["flavour", "serve", "short_wait"]


def start_chain(app):
    """Submit two steps and complete the first, without forwarding its outbox entry."""
    with app.workflow() as flow:
        flow.add(app.call("second").options(queue="other"), flow.add("first"))
    app.store.register("default", "worker", 60_000)
    app.store.acknowledge("default", "worker", [Completed(*app.store.claim("default", "worker", 1, 0).claims, b"7")])
    return flow


def test_workflow_stops_at_a_newer_queue_version_but_continues_on_a_full_server(serve):
    server = serve()
    client = server.client
    client.execute_command("ACL", "SETUSER", "batchq", *documented_rights())
    with App(server.url.replace("//", "//batchq:change-me@"), fallback=None) as app:
        flow = start_chain(app)
        client.set("bq:{other}:version", 99)
        with pytest.raises(StoreError, match=r"Cannot continue.*version 99"):
            list(forward(app.store, "default"))
        with pytest.raises(StoreVersion), app.workflow() as refused:
            refused.add(app.call("first").options(queue="other"))
        assert client.keys("bq:{other}:*") == [b"bq:{other}:version"]
        client.delete("bq:{other}:version")

        client.config_set("maxmemory", 1)
        with pytest.raises(StoreFull):
            start_chain(app)
        list(forward(app.store, "default"))
        assert [job.args for job in app.store.jobs("other", State.PENDING).jobs] == [[7]]
        client.config_set("maxmemory", 0)
        assert [one.id for one in app.workflows()] == [flow.id]


@pytest.mark.process
def test_submission_is_confirmed_like_an_enqueue(redis_server, prefix, short_wait):
    with App(redis_server.url, prefix=prefix, fallback=None, enqueue_confirm="replicas:1") as app:
        with pytest.raises(StoreError, match="did not confirm") as caught:
            start_chain(app)
        assert "may have been submitted" in caught.value.__notes__[0]


@pytest.mark.parametrize("tool", ["dump", "salvage"])
def test_workflow_continues_in_a_restored_spool(tmp_path, tool):
    old, new = str(tmp_path / "old"), str(tmp_path / "new")
    with App(f"spool:{old}") as app:
        start_chain(app)
        lines = list(dump.dump(app.store._database))
    if tool == "salvage":
        salvage.salvage(old, new)
    with closing(SpoolStore(new)) as store:
        if tool == "dump":
            dump.load(store._database, lines)
        list(forward(store, "default"))
    with App(f"spool:{new}") as app:
        assert [job.args for job in app.jobs()] == [[7]]


def test_accepted_workflow_continues_on_a_full_disk(tmp_path, monkeypatch):
    with App(f"spool:{tmp_path / 's'}", fallback=None) as app:
        start_chain(app)
        monkeypatch.setattr("batchq.spool.disk.fs.free_bytes", lambda path: 0)
        app.store._database._room_until = 0.0
        with pytest.raises(StoreFull):
            start_chain(app)
        list(forward(app.store, "default"))
        assert [job.args for job in app.store.jobs("other", State.PENDING).jobs] == [[7]]
