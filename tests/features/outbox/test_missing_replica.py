"""With enqueue_confirm and no replica, committed jobs run, and their rows stay until they are confirmed."""

from contextlib import closing
from itertools import islice

import pytest

from batchq.features.outbox import relay, sender, tables_of, tasks, unconfirmed

pytestmark = [pytest.mark.usefixtures("short_wait"), pytest.mark.slow_variants("postgresql|mysql")]


def confirm_all(shop):
    shop.app.store.confirm_enqueues("reply")
    shop.relay()
    assert shop.rows() == []


def test_producer_passes_an_unconfirmed_row_unless_it_has_a_sequence(new_shop, spool):
    shop = new_shop(enqueue_confirm="replicas:1", fallback=True, spool=spool, fallback_ephemeral=True)
    shop.commit(1, 2)
    shop.commit(3, 4, sequence="a")
    assert (shop.run_jobs(), len(shop.rows())) == ([1, 2, 3], 4)
    confirm_all(shop)
    assert shop.run_jobs() == [4]


def test_producer_without_a_fallback_waits_only_once(new_shop, monkeypatch):
    monkeypatch.setattr(sender, "PAUSE_S", 3600)
    shop = new_shop(enqueue_confirm="replicas:1")
    shop.commit(1, 2)
    shop.commit(3)
    assert (shop.run_jobs(), len(shop.rows())) == ([1], 3)


def test_relay_passes_unconfirmed_rows_unless_they_have_a_sequence(new_shop, monkeypatch):
    monkeypatch.setattr(relay, "PAGE_ROWS", 2)
    monkeypatch.setattr(unconfirmed, "PAGE_ROWS", 2)
    monkeypatch.setattr(tasks, "POLL_S", 0)
    monkeypatch.setattr(tasks, "PASS_S", 3600)
    shop = new_shop(enqueue_confirm="replicas:1")
    shop.commit_and_die("first", "second", sequence="a")
    shop.commit_and_die(*range(5))
    [table] = tables_of(shop.app.producer)
    with closing(table.open()) as own:
        reports = list(islice(tasks._passes(own, shop.app.settings), 3))
    assert (shop.run_jobs(), reports[-1]["waiting"]) == (["first", *range(5)], 7)
    confirm_all(shop)
    assert shop.run_jobs() == ["second"]
