"""Feeds on real stores, through the command."""

import json
import os
import re
import sqlite3
from contextlib import closing
from unittest.mock import patch

import pytest

from batchq import App, QueueUnavailable
from batchq.core.formats.states import State
from batchq.features.feeds import earlier_jobs
from batchq.job import Completed
from tests.features.imports.helpers import load, lose_data, work
from tests.support.cluster import cluster, queues, queues_apart
from tests.support.imports import on
from tests.support.pools import flavours
from tests.support.waiting import until

__all__ = ["cluster", "queues"]

FEED = ("--name", "stock", "--key", "id", "--on-removed", "remove")


def feed(place, rows, *flags):
    return load(place, "id,qty,state\n" + "".join(f"{row}\n" for row in rows.split()), *FEED, *flags)


def pending(place):
    return [(job.job, *job.kwargs.values()) for job in place.jobs()]


def complete_all(place):
    place.store.register("default", "w", 60_000)
    place.store.acknowledge("default", "w", list(map(Completed, place.store.claim("default", "w", 100, 0).claims)))


def test_counts_are_printed_and_listed(place):
    feed(place, "1,1,ok 2,1,bad 3,1,ok 4,1,ok").ended(0)
    work(place)
    rows = "1,2,ok 2,1,bad 4,1,ok 5,1,ok"
    line = "in.csv: 1 new, 1 changed, 1 repeated, 1 removed, 1 replaced"
    assert line in feed(place, rows, "--dry-run").ended(0, "would remove: remove(id='3')").out
    assert feed(place, rows, "--dry-run", "--json").lines[-1]["first_removals"] == [{"id": "3"}]
    assert line in feed(place, rows).ended(0).out
    assert pending(place) == [("remove", "3"), ("load", "1", 2, "ok"), ("load", "2", 1, "bad"), ("load", "5", 1, "ok")]
    listed = {one["status"]: one for one in place.run("imports", "--json").lines}
    assert listed["waiting"]["feed"] == {"new": 1, "changed": 1, "repeated": 1, "removed": 1, "replaced": 1}
    assert (listed["replaced"]["dead"], listed["replaced"]["replaced"]) == (0, 1)
    assert "NEW  CHANGED  REMOVED  REPLACED" in place.run("imports").out
    assert line.removeprefix("in.csv: ") in place.run("imports", listed["waiting"]["id"]).out


def test_plain_import_between_two_files_is_overwritten(spool):
    feed(spool, "1,1,ok")
    work(spool)
    load(spool, "id,qty,state\n1,5,ok\n", "--name", "stock").ended(0)
    work(spool)
    feed(spool, "1,1,ok").ended(0, "every row runs")
    assert pending(spool) == [("load", "1", 1, "ok")]


def test_respelled_key_is_named_and_refuses_the_file(spool):
    feed(spool, "1,1,ok 2,1,ok")
    work(spool)
    feed(spool, "001,1,ok 2,1,ok").ended(2, "from '1' to '001'")
    spool.run("feeds", "accept", "stock").ended(2, "--old-keys keep")
    assert pending(spool) == []
    assert "removes 1 record." in spool.run("feeds", "accept", "stock", "--old-keys", "remove").ended(0).out
    feed(spool, "001,1,ok 2,1,ok").ended(0)
    assert pending(spool) == [("remove", "1"), ("load", "001", 1, "ok")]


def test_every_tool_reports_a_refusal_and_only_feeds_gives_its_cause(place):
    place.run("feeds").ended(1, "no feed is known")
    feed(place, " ".join(f"{n},1,ok" for n in range(30)))
    assert place.run("feeds").ended(0).out.endswith("ago: 30 jobs waiting\n")
    work(place)
    assert re.fullmatch(r"stock  current  in.csv, \w+ ago: 30 new, 0 changed, 0 removed\n", place.run("feeds").out)
    feed(place, "1,1,ok", "--dry-run").ended(2)
    place.run("feeds").ended(0)
    feed(place, "1,1,ok").ended(2, "batchq feeds accept stock")
    assert "lacks 29 of the 30" in place.run("feeds").ended(1).out
    [listed] = place.run("feeds", "--json").lines
    status = json.loads(place.run("status", "--json").out)
    assert [(one["kind"], one["text"]) for one in status["problems"]] == [("feed", "feed stock has refused in.csv")]
    assert list(status["queues"]) == ["default"]
    doctor = place.run("doctor").out
    assert "stock has refused in.csv" in doctor
    assert "lacks" not in doctor
    assert f'batchq_feed_state{{feed="stock",id="{listed["id"]}",state="refused"}} 1' in place.run("metrics").out


def test_missing_file_is_a_refusal_that_cannot_be_accepted(spool):
    feed(spool, "1,1,ok")
    spool.run("import", "none.csv", "--job", "load", *FEED).ended(2, "none.csv")
    assert "stock  refused  none.csv" in spool.run("feeds").ended(1).out
    spool.run("feeds", "accept", "stock").ended(2, "must be corrected")
    spool.run("feeds", "run", "stock").ended(2, "Import its file instead")
    assert "or a pool still declares it" in spool.run("feeds", "forget", "stock").ended(0).out
    spool.run("feeds").ended(1, "no feed is known")


def test_feeds_of_one_name_are_told_apart(spool):
    for group in ("east", "west"):
        feed(spool, "1,1,ok", "--group", group)
    assert [line[:12] for line in spool.run("feeds").out.splitlines()] == ["stock (east)", "stock (west)"]
    east = spool.run("feeds", "--json").lines[0]["id"]
    spool.run("feeds", "forget", "stock").ended(2, f"{east} (east)")
    spool.run("feeds", "forget", east).ended(0)
    assert [one["group"] for one in spool.run("feeds", "--json").lines] == ["west"]


def test_only_changed_names_the_option_that_repeats_dead_rows(spool):
    load(spool, "id,qty,state\n1,1,bad\n2,1,bad\n", "--only-changed")
    work(spool)
    done = load(spool, "id,qty,state\n1,1,bad\n2,2,ok\n", "--only-changed")
    done.ended(0, "1 unchanged rows were left out although their jobs are dead")
    assert "--key" in done.err


def test_import_names_the_running_job_and_waits_for_it(place, monkeypatch):
    feed(place, "1,1,ok 2,1,ok")
    place.store.register("default", "w", 600_000)
    [claim] = place.store.claim("default", "w", 1, 0).claims
    pauses = []

    class Clock:
        @staticmethod
        def sleep(seconds):
            pauses.append(pending(place))
            if len(pauses) == 2:
                place.store.acknowledge("default", "w", [Completed(claim)])

    monkeypatch.setattr(earlier_jobs, "time", Clock)
    done = feed(place, "1,2,ok 2,1,ok").ended(0, f"waiting for the running job {claim.id} (load)")
    assert (pauses, done.err.count("waiting for the running")) == ([[], []], 1)
    assert pending(place) == [("load", "1", 2, "ok"), ("load", "2", 1, "ok")]


def test_job_of_a_dead_pool_is_cancelled_instead_of_awaited(place):
    feed(place, "1,1,ok")
    place.store.register("default", "w", 600_000)
    place.store.claim("default", "w", 1, 0)
    place.store.register("default", "w", 1)
    until(lambda: (leases := place.store.leases("default")).ends["w"] <= leases.now_ms, "the lease ends")
    feed(place, "1,1,ok 2,1,ok").ended(0)
    assert [job.cancel for job in place.jobs(state=State.ACTIVE)] == [True]
    assert pending(place) == [("load", "1", 1, "ok"), ("load", "2", 1, "ok")]


@pytest.mark.parametrize("place", flavours()[:1], indirect=True)
def test_every_row_and_removal_runs_after_redis_has_lost_its_data(place):
    feed(place, "1,1,ok 2,1,ok")
    lose_data(place)
    feed(place, "1,1,ok").ended(0, "every row runs")
    assert pending(place) == [("remove", "2"), ("load", "1", 1, "ok")]


@pytest.mark.parametrize("place", flavours()[:1], indirect=True)
def test_hosts_that_share_the_state_folder_take_turns(place):
    def run_on(host, rows):
        path = place.write(f"{host}.csv", "id,qty\n" + rows)
        command = ("import", path, "--job", "load", *FEED, "--state-dir", "shared")
        return place.run(*command, BATCHQ_SPOOL=str(place.folder / host))

    def overlap():
        began_ms = place.store.now_ms()
        until(lambda: place.store.now_ms() > began_ms, "the clock moves")
        run_on("west", "1,9\n").ended(2, "another process is importing")

    with on("sending", overlap):
        run_on("east", "1,1\n2,1\n3,1\n").ended(0)
    complete_all(place)
    assert "refused  west.csv" in place.run("feeds").out
    run_on("west", "1,1\n2,2\n").ended(0)
    run_on("east", "1,1\n2,3\n").ended(0)
    assert pending(place) == [("remove", "3"), ("load", "2", "3")]
    complete_all(place)
    assert "current  east.csv" in place.run("feeds").out
    run_on("west", "").ended(2, "lacks 2 of the 2")
    place.run("feeds", "accept", "stock", BATCHQ_SPOOL=str(place.folder / "east")).ended(0)
    run_on("east", "").ended(0)
    assert pending(place) == [("remove", "1"), ("remove", "2")]


def test_lost_state_folder_is_refused_and_the_previous_file_recovers_it(spool):
    feed(spool, "1,1,ok 2,1,ok", "--state-dir", "lost")
    work(spool)
    feed(spool, "1,1,ok").ended(2, "another state folder")
    feed(spool, "1,1,ok 2,1,ok", "--restart").ended(0)
    feed(spool, "1,1,ok").ended(0)
    assert pending(spool) == [("remove", "2"), ("load", "1", 1, "ok")]


def test_key_file_is_private_and_must_be_readable(spool):
    feed(spool, "1,1,ok", "--state-dir", "state")
    [path] = (spool.folder / "state").glob("*.keys")
    assert os.stat(path).st_mode & 0o077 == 0
    with closing(sqlite3.connect(path)) as db:
        db.execute("PRAGMA user_version = 2")
    feed(spool, "1,2,ok", "--state-dir", "state").ended(2, "a later release")
    path.write_bytes(b"damaged" * 100)
    feed(spool, "1,2,ok", "--state-dir", "state").ended(2, "is damaged")
    assert pending(spool) == [("load", "1", 1, "ok")]


@pytest.mark.process
def test_stream_is_refused(spool):
    spool.run("import", "/dev/stdin", "--job", "load", *FEED, stdin=b"id\n1\n").ended(2, "a stream")


def test_feed_on_a_cluster_replaces_the_jobs_on_another_node(cluster, queues, prefix, tmp_path):
    path = tmp_path / "stock.csv"
    with App(cluster.url, prefix=prefix, spool=str(tmp_path / "spool")) as app:
        for queue, rows in zip(queues, ("1,1\n2,1\n", "1,2\n"), strict=True):
            path.write_text(f"id,qty\n{rows}")
            app.import_file(path, "load", queue=queue, name="stock", key="id", on_removed="remove")
        waiting = [(job.queue, job.job, job.kwargs) for job in app.jobs(state="pending")]
    assert waiting == [(queues[1], "remove", {"id": "2"}), (queues[1], "load", {"id": "1", "qty": "2"})]


def test_feed_is_not_current_while_its_node_is_down_or_has_lost_its_jobs(cluster, prefix, tmp_path):
    registry = cluster.owner(f"{prefix}:{{_feeds}}:imports")
    near, far, _ = sorted(queues_apart(cluster, prefix), key=lambda queue: cluster.owner(queue) is not registry)
    (path := tmp_path / "stock.csv").write_text("id,qty\n1,1\n")
    with App(cluster.url, prefix=prefix, spool=str(tmp_path / "spool")) as app:
        for name, queue in (("a", near), ("b", far)):
            app.import_file(path, "load", queue=queue, name=name, key="id")
            app.store.register(queue, "w", 60_000)
            app.store.acknowledge(queue, "w", list(map(Completed, app.store.claim(queue, "w", 1, 0).claims)))
        assert [one.state for one in app.feeds()] == ["current", "current"]
        node = cluster.owner(far).client
        for key in node.keys(f"{prefix}:{{{far}}}:*"):
            node.delete(key)
        assert [one.why for one in app.feeds()] == ["1 new, 0 changed, 0 removed", "the store has lost its jobs"]
        app.import_file(path, "load", queue=far, name="b", key="id")
        assert [one.state for one in app.feeds()] == ["current", "running"]
        with patch.object(app.store, "batches_by_id", side_effect=[[], QueueUnavailable("down")]):
            assert app.feeds()[1].why == f"its queue {far} cannot be read"


def test_restore_is_recorded_for_the_next_import(place):
    for rows in ("1,1,ok 2,1,ok", "1,1,ok", "1,1,ok"):
        feed(place, rows).ended(0)
        complete_all(place)
    place.run("feeds", "accept", "stock", "--restored", "2d").ended(2, "only for `batchq feeds run`")
    assert "restore has been recorded" in place.run("feeds", "run", "stock", "--restored", "2d").err
    assert "its target has been restored" in place.run("feeds").ended(1).out
    feed(place, "1,1,ok").ended(0)
    assert pending(place) == [("remove", "2"), ("load", "1", 1, "ok")]
