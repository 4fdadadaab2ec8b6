"""`publish_many` stores what a loop of `publish` would, in few calls."""

import asyncio

import pytest

from batchq import ConfigError
from tests.support.dependencies import require
from tests.webhooks.customers import URL, Customers
from tests.webhooks.customers import app as app
from tests.webhooks.customers import harness as harness
from tests.webhooks.customers import network as network


def events(prefix, count=3):
    urls = {1: URL, 2: URL}
    for n in range(count):
        yield {"customer": n % 2, "urls": urls, "body": n, "event_id": f"{prefix}{n}", "headers": {"X-N": str(n)}}


def stored(app, prefix):
    jobs = (job for job in app.jobs(limit=2000) if job.id.startswith(prefix))
    return {job.id[1:]: (job.group, job.args, job.kwargs | {"event_id": None}) for job in jobs}


def test_jobs_equal_those_of_a_loop_and_repeats_are_skipped(app, jobs):
    deliver = Customers(app).deliver
    for event in events("a"):
        deliver.publish(**event)
    deliver.publish_many(events("b", 2))
    asyncio.run(deliver.apublish_many(events("b")))
    assert stored(app, "a") == stored(app, "b")
    assert [group for _, (group, _, _) in sorted(stored(app, "b").items())] == ["0", "0", "1", "1", "0", "0"]


@pytest.mark.parametrize(
    ("change", "error"), [({"event": 1}, TypeError), ({"urls": [URL]}, TypeError), ({"customer": None}, ConfigError)]
)
def test_invalid_event_is_named_by_its_position(app, harness, change, error):
    first, second = events("a", 2)
    with pytest.raises(error, match=r"publish_many: event 1 "):
        Customers(app).deliver.publish_many([first, second | change])


def test_session_sends_pages_at_its_commit_and_nothing_after_an_error(app, harness, monkeypatch):
    require("sqlalchemy")
    from sqlalchemy.orm import Session

    from batchq.client.deferred import DeferredCall

    pages, send = [], DeferredCall.send
    monkeypatch.setattr(DeferredCall, "send", lambda self: pages.append(len(self.jobs)) or send(self))
    deliver = Customers(app).deliver
    with Session() as session:
        deliver.publish_many(events("a"), session=session)
        session.rollback()
        with pytest.raises(TypeError):
            deliver.publish_many([*events("b"), None], session=session)
        deliver.publish_many(events("c", 250), session=session)
        assert not list(app.jobs())
        session.commit()
    assert pages == [480, 20]
    assert len(stored(app, "")) == len(stored(app, "c")) == 500


def test_ordered_events_of_one_call_are_resent_in_their_order(app, harness, network):
    customers = Customers(app, ordered=True)
    customers.set(URL)
    customers.deliver.publish_many({"customer": "acme", "urls": {1: URL}, "body": n, "event_id": n} for n in (9, 10))

    def refuse_slowly(path, webhook_id):
        harness.advance(1)
        return 400

    network.respond = refuse_slowly
    harness.run_pending()
    del network.respond
    assert customers.deliver.resend("acme", 1, since="1h") == 2
    harness.run_pending()
    assert network.accepted == ["9:acme:1", "10:acme:1"]
