"""--only-changed after the rows of an earlier import were cancelled, purged or lost, or have merely expired."""

import pytest

from batchq.core.util.clock import SYSTEM
from batchq.errors import StoreFull
from batchq.features.imports.stored.directory import Directory
from batchq.stores.maintenance import delete_old
from tests.features.imports.helpers import OPTIONS, load, lose_data, purge, work
from tests.support.servers import flavours


def export(place, rows, *flags):
    text = "id,qty\n" + "".join(f"{n},1\n" for n in range(rows))
    return place.imported(place.write("in.csv", text), *OPTIONS, "--only-changed", *flags)


def cancel(place):
    place.run("imports", place.jobs()[0].batch, "--cancel").ended(0)


def expire(spool, monkeypatch):
    now_us = SYSTEM.now_us
    monkeypatch.setattr(type(SYSTEM), "now_us", lambda _: now_us() + 31 * 86_400_000_000)
    spool.store.promote("default")
    assert spool.store.batches("default") == []


@pytest.mark.gate
@pytest.mark.parametrize("remove", [cancel, lambda place: purge(place, 1)], ids=["cancel", "purge"])
def test_rows_that_are_removed_days_later_run_again(place, remove):
    first = export(place, 3)
    assert [export(place, rows)["enqueued"] for rows in (4, 5)] == [1, 1]
    remove(place)
    for flags in ["--dry-run"], []:
        done = export(place, 6, *flags)
        assert done["enqueued"] == 6
        assert f"jobs of the import {first['import']} were cancelled or purged" in done["err"]
        assert "--only-changed leaves" not in done["err"]
    assert export(place, 7)["enqueued"] == 1


@pytest.mark.parametrize("place", flavours()[:1], indirect=True)
def test_same_file_runs_again_after_a_loss(place):
    export(place, 3)
    export(place, 4)
    lose_data(place)
    assert "the store no longer knows the last import" in export(place, 4)["err"]
    assert work(place) == [0, 1, 2, 3]


def test_repeated_import_mentions_its_purged_rows(spool):
    load(spool, "id,qty\n1,1\n")
    purge(spool)
    load(spool, "id,qty\n1,1\n").ended(0, "cancelled or purged, and are not enqueued again")


@pytest.mark.parametrize(
    ("end", "enqueued", "warning"), [(work, 1, ""), (cancel, 4, "every row"), (purge, 1, "If they were its rows")]
)
def test_monthly_export(spool, monkeypatch, end, enqueued, warning):
    export(spool, 3)
    end(spool)
    expire(spool, monkeypatch)
    done = export(spool, 4)
    assert done["enqueued"] == enqueued
    assert warning in done["err"]
    assert ("warning" in done["err"]) == bool(warning)


@pytest.mark.parametrize("flags", [(), ("--name", "stock", "--group", "acme")])
def test_table_needs_restart_once_a_later_file_was_imported(spool, flags):
    load(spool, "id,qty\n0,1\n1,x\n", "--failed", "failed.csv", *flags)
    assert "later version" not in spool.run("import", "failed.csv", *OPTIONS).err
    export(spool, 3, *flags)
    spool.write("failed.csv", (spool.folder / "failed.csv").read_bytes().replace(b'"x"', b'"9"'))
    spool.run("import", "failed.csv", *OPTIONS).ended(2, "A later version of the file has been imported")
    spool.run("import", "failed.csv", *OPTIONS, "--only-changed").ended(2, "--restart instead of --only-changed")
    assert 9 not in [job.kwargs["qty"] for job in spool.jobs()]
    spool.run("import", "failed.csv", *OPTIONS, "--restart").ended(0)
    assert 9 in [job.kwargs["qty"] for job in spool.jobs()]


def export_with_dead_rows(place, rows):
    text = "id,qty,state\n" + "".join(f"{n},1,{'bad' if n < 2 else 'ok'}\n" for n in range(rows))
    done = place.imported(place.write("in.csv", text), *OPTIONS, "--only-changed")
    work(place)
    return done


def delete_dead(place, *, keep_ms=86_400_000, limit=1):
    assert sum(delete_old(place.store, "default", dead_keep_ms=keep_ms, dead_limit=limit))


@pytest.mark.gate
@pytest.mark.parametrize("earlier", [[3], [6], [3, 4, 5]], ids=["changed file", "same file", "older import"])
def test_rows_that_dead_limit_has_deleted_run_again(place, earlier):
    first, *_ = [export_with_dead_rows(place, rows) for rows in earlier]
    delete_dead(place)
    done = export_with_dead_rows(place, 6)
    assert done["enqueued"] == 6
    assert f"dead jobs of the import {first['import']} were deleted by dead_limit" in done["err"]
    assert export_with_dead_rows(place, 7)["enqueued"] == 1


def test_dead_limit_is_remembered_after_the_counts_expire(spool, monkeypatch):
    export_with_dead_rows(spool, 3)
    delete_dead(spool, limit=0)
    expire(spool, monkeypatch)
    assert export_with_dead_rows(spool, 4)["enqueued"] == 4


def test_dead_limit_makes_room_in_a_full_store_and_is_remembered(spool, monkeypatch):
    export_with_dead_rows(spool, 3)
    save = type(spool.store).save_expiring_value

    def save_unless_full(store, *args):
        if store.stats("default").counts["dead"] == 2:
            raise StoreFull("full")
        save(store, *args)

    monkeypatch.setattr(type(spool.store), "save_expiring_value", save_unless_full)
    delete_dead(spool)
    assert export_with_dead_rows(spool, 4)["enqueued"] == 4


def test_dead_rows_that_have_expired_are_left_out_with_a_warning(place):
    export_with_dead_rows(place, 3)
    delete_dead(place, keep_ms=-60_000)
    done = export_with_dead_rows(place, 4)
    assert done["enqueued"] == 1
    assert "2 dead rows of the last import have been deleted" in done["err"]


@pytest.mark.gate
def test_only_the_last_two_exports_keep_a_list_of_the_earlier_ones(spool, monkeypatch):
    lists, put = {}, Directory.put

    def record(directory, kind, name, value):
        if kind == "waiting":
            lists[name] = value
        put(directory, kind, name, value)

    monkeypatch.setattr(Directory, "put", record)
    for number in range(6):
        text = f"id,qty,state\n0,1,ok\n1,{number},ok\n2,{number},bad\n"
        spool.imported(spool.write("in.csv", text), *OPTIONS, "--only-changed")
        work(spool)
    assert [len(entries) for entries in lists.values() if entries] == [4, 5]


@pytest.mark.parametrize("place", flavours()[:1], indirect=True)
def test_full_run_names_a_changed_url_as_a_cause(place):
    export(place, 3, "--name", "stock")
    done = export(place, 4, "--name", "stock", "--url", f"{place.url}?client_name=shop")
    assert "the store's URL has changed" in done["err"]
