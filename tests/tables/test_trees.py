"""Rows that refer to other rows of their own table."""

import random

import pytest

from batchq.errors import StoreUnavailable
from batchq.job import Snoozed
from tests.support.imports import interrupt, on
from tests.support.operations import register_worker, take
from tests.tables.shop import reasons


@pytest.fixture
def tree(shop):
    shop.sql("CREATE TABLE t (k int PRIMARY KEY, parent int REFERENCES t, CHECK (k <> 5))")
    return shop.register("t")


def test_row_waits_a_while_for_its_parent(shop, tree):
    imported = shop.send(tree, "k,parent\n1,2\n2,3\n3,\n4,5\n5,\n6,7\n")
    shop.jobs.run_pending()
    assert list(reasons(imported)) == [6]
    assert shop.value("SELECT count(*) FROM t") == 3
    tree.enqueue(k=7)
    shop.jobs.run_for("30s")
    assert sorted(reasons(imported)) == [5, 6]
    assert "t_parent_fkey" in reasons(imported)[5]
    assert shop.value("SELECT count(*) FROM t") == 5


def test_only_the_invalid_branch_of_a_shuffled_tree_fails(shop, tree):
    """With small packs, this file has as many as a large one."""
    shop.app.registry.replace(tree.name, batch=40)
    parents = {k: k // 3 or "" for k in range(1, 200)}
    lines = [f"{k},{parent}\n" for k, parent in parents.items()]
    random.Random(1).shuffle(lines)
    imported = shop.send(tree, "k,parent\n" + "".join(lines))
    assert len(list(shop.app.jobs())) == 5
    shop.jobs.run_for("1m")
    branch = {5}
    for k, parent in parents.items():
        if parent in branch:
            branch.add(k)
    assert {k for (k,) in shop.sql("SELECT k FROM t")} == parents.keys() - branch
    assert len(reasons(imported)) == len(branch)


def test_row_still_waits_for_its_parent_after_a_long_outage(shop, tree, postgres_server):
    imported = shop.send(tree, "k,parent\n1,\n2,3\n")
    postgres_server.execute(f"ALTER DATABASE {shop.database.name} ALLOW_CONNECTIONS false")
    shop.jobs.run_for("195s")
    postgres_server.execute(f"ALTER DATABASE {shop.database.name} ALLOW_CONNECTIONS true")
    shop.jobs.run_for("6s")
    tree.enqueue(k=3)
    shop.jobs.run_for("10s")
    assert imported.progress().completed == 2


def test_row_waits_while_the_pack_with_its_parent_does(shop, tree):
    shop.app.registry.replace(tree.name, batch=3)
    imported = shop.send(tree, "k,parent\n1,\n2,\n3,\n4,1\n")
    register_worker(shop.jobs.store, queue=tree.queue)
    [claim] = take(shop.jobs.store, queue=tree.queue)
    shop.jobs.store.acknowledge(tree.queue, "w1", [Snoozed(claim, 60_000)])
    shop.jobs.run_for("80s")
    assert imported.progress().completed == 4


def test_long_wait_does_not_end_while_other_rows_are_saved(shop, tree):
    imported = shop.send(tree, "k,parent\n1,7\n2,8\n")
    shop.jobs.run_for("20s")
    tree.enqueue(k=7)
    shop.jobs.run_for("20s")
    tree.enqueue(k=8)
    shop.jobs.run_for("11s")
    assert imported.progress().completed == 2


def test_orphan_of_an_interrupted_import_fails(shop, tree):
    shop.app.registry.replace(tree.name, batch=2)
    with on("moved", interrupt), pytest.raises(KeyboardInterrupt):
        shop.send(tree, "k,parent\n1,\n2,9\n3,\n4,\n6,\n7,\n")
    shop.jobs.run_for("40s")
    assert [job.state for job in shop.app.jobs()] == ["dead"]


def test_row_keeps_waiting_if_the_store_cannot_tell_how_far_its_import_is(shop, tree, monkeypatch):
    def unavailable(*args):
        raise StoreUnavailable("Redis is down")

    imported = shop.send(tree, "k,parent\n1,2\n", max_attempts=1)
    with monkeypatch.context() as outage:
        outage.setattr("batchq.tables.parents.rows_in_packs", unavailable)
        shop.jobs.run_for("40s")
    tree.enqueue(k=2)
    shop.jobs.run_for("11s")
    assert imported.progress().completed == 1
