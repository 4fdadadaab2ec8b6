"""Scans, searches, failure groups and backlog counts."""

import pytest

from batchq import ConfigError, ResultCode, Selection, State
from batchq.admin.backlog import count_by
from batchq.admin.failures import group_failures
from batchq.client import scan
from batchq.client.changes import apply
from batchq.client.scan import Scan
from batchq.core.formats.states import COUNTED
from batchq.core.reporting.selection import Outline
from batchq.job import NewJob
from tests.support.operations import put, register_worker, take


def test_scans_agree_with_full_reads(app, jobs):
    store = app.store
    app.fail.enqueue_many((text,) for text in ("order 1", "order 234", "0x1f", "1x1f", "", "é\n\n{") * 3)
    jobs.advance(61)
    with app.batch():
        app.die.enqueue("large", "x" * 3000)
    app.fail.options(unique="{key}", expires=600).enqueue("order 5")
    app.echo.enqueue(1)
    jobs.run_pending()
    put(store, "claimed", NewJob("reordered", b'{"args":[1],"job":"echo"}'), NewJob("damaged", b"{"), queue="default")
    take(store, register_worker(store, queue="default"), queue="default")
    for state in COUNTED:
        expected = [Outline.of(job, 0) for job in store.jobs("default", state).jobs]
        assert expected
        for newest_first in (False, True):
            outlines, _ = store.monitor().outlines("default", state, "", 100, newest_first=newest_first)
            order = -1 if newest_first and state is State.DEAD else 1
            assert [one._replace(size=0) for one in outlines] == expected[::order]
    store.purge("default", State.PENDING, ["damaged"])
    groups = group_failures(Scan(store, ["default"], [State.DELAYED], Selection(job="fail"))).groups
    assert sorted(one.count for one in groups) == [3, 3, 3, 3, 7]
    assert all(len(one.hosts) == 1 for one in groups)


def test_pages_return_every_match_once(app, jobs, backend, monkeypatch):
    monkeypatch.setattr(scan, "SEARCH_LIMIT", 5)
    monkeypatch.setattr(scan, "MAX_JOBS", 4)
    ids = [app.die.options(queue=queue).enqueue("rest" if n % 3 else "third").id for queue in "ab" for n in range(9)]

    def found(*states, **filters):
        query = Scan(app.store, ["a", "b"], states, Selection(**filters))
        pages = [query.page("", 2)]
        while pages[-1].cursor:
            pages.append(query.page(pages[-1].cursor, 2))
        assert max(page.examined for page in pages) <= 5
        return [match.job.id for page in pages for match in page.jobs]

    assert found(State.PENDING) == ids
    assert found(State.PENDING, job="other") == []
    jobs.run_pending()
    assert sorted(found(State.DEAD)) == ids
    assert sorted(found(State.DEAD, error="third")) == ids[::3]
    failures = group_failures(Scan(app.store, ["a"], [State.DEAD]), limits={State.DEAD: 8})
    assert failures.truncated == [("a", State.DEAD)]

    later = []
    for queue in "abbab":
        backend.advance(1000)
        later.append(app.die.options(queue=queue).enqueue("later").id)
        jobs.run_pending()
    assert found(State.DEAD)[:5] == later[::-1]
    waiting = [app.echo.options(queue=queue, delay=delay).enqueue("later").id for delay in (0, 9) for queue in "ab"]
    assert found(*COUNTED, search="LATER") == waiting + later[::-1]


def test_search_covers_ids_names_arguments_and_errors(app, jobs):
    with app.workflow("report") as flow:
        step = flow.add(app.fail, "first")
    dead = app.die.enqueue("No Such Customer", padding={"path": 'C:\\"Köln"'})
    jobs.run_pending()
    waiting = app.enqueue("shop.tasks.send_mail", args=[4711], group="acme", job_id="evt_123")

    def found(**filters):
        return [job.id for job in app.jobs(selection=Selection(**filters))]

    for text in ("EVT_1", "tasks.send", "471", "acme"):
        assert found(search=text) == [waiting.id], text
    for text in (dead.id[3:], "such customer", ':\\"köln'):
        assert found(search=text) == [dead.id], text
    assert found(search=flow.id) == found(search="valueerror") == [step.id]
    assert (found(job="send_mail"), found(job="send_mail", short_names=True)) == ([], [waiting.id])


def test_backlog_can_be_counted_and_cancelled_by_argument(app, jobs):
    for tenant in ("acme", "acme", "acme", 7, 7):
        app.echo.enqueue(value={"tenant": tenant})
    app.die.options(group="other").enqueue("acme")
    everything = Scan(app.store, ["default"], [State.PENDING])

    def counted(by):
        return [one[:2] for one in count_by(everything, by).rows]

    assert counted("handler") == [("echo", 5), ("die", 1)]
    assert counted("group") == [(None, 5), ("other", 1)]
    assert counted("arg:value.tenant") == [("acme", 3), ("7", 2), (None, 1)]
    assert count_by(everything, "handler", limit=5)[1:3] == (5, True)
    largest = Selection(**count_by(everything, "arg:value.tenant").rows[0].filter)
    assert apply("cancel", Scan(app.store, ["default"], COUNTED, largest)) == {ResultCode.CANCELLED: 3}
    assert counted("arg:value.tenant") == [("7", 2), (None, 1)]
    for invalid in (lambda: counted("tenant"), lambda: counted("arg:"), lambda: Selection(argument="acme")):
        with pytest.raises(ConfigError):
            invalid()
