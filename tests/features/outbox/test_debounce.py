"""Debounced calls in the outbox, where the producer sends some and a pool the others."""

from unittest import mock

import pytest

from batchq.core.util.clock import SYSTEM
from batchq.features.outbox import sender
from tests.support.dependencies import require

require("sqlalchemy")

pytestmark = [
    pytest.mark.parametrize("database_url", ["sqlite"], indirect=True),
    pytest.mark.parametrize("url", [None, "memory:"]),
]
HOUR_S = 3600


def add_earlier(shop, session, value, hours, **options):
    """Make a call as if its transaction had been open for that long since."""
    with mock.patch.object(type(SYSTEM), "now_us", return_value=SYSTEM.now_us() - hours * HOUR_S * 10**6):
        return shop.add(session, value, unique="key", **{"debounce": HOUR_S} | options)


def test_the_last_call_of_a_transaction_wins_if_it_is_left_to_a_pool(new_shop, url):
    shop, send_one = new_shop(url), sender._Page._send_one

    def send_all_but_the_last(page, entry):
        if entry.deferred.receipt is not last._receipt:
            send_one(page, entry)

    with mock.patch.object(sender._Page, "_send_one", send_all_but_the_last), shop.session.begin() as session:
        first = add_earlier(shop, session, "first", 5, expires=2 * HOUR_S)
        add_earlier(shop, session, "second", 4, expires=2 * HOUR_S)
        last = add_earlier(shop, session, "last", 3)
    # The debounce and the deadline of the calls that were sent count from the commit.
    job = shop.app.store.get("default", first.id)
    assert (job.state, list(job.args), shop.app.store.stats("default").counts["delayed"]) == ("delayed", ["second"], 1)
    assert shop.run_jobs() == []
    assert (shop.relay(), list(shop.app.store.get("default", first.id).args)) == (1, ["last"])


def test_a_job_that_ran_before_the_commit_does_not_replace_the_transactions_call(new_shop, url):
    shop = new_shop(url)
    with shop.session.begin() as session:
        add_earlier(shop, session, "first", 2)
        last = add_earlier(shop, session, "last", 1)
        with shop.app.immediately():
            shop.record.options(unique="key", debounce=HOUR_S).options(debounce=False).enqueue("other")
        assert shop.run_jobs() == ["other"]
    assert list(shop.app.store.get("default", last.id).args) == ["last"]
