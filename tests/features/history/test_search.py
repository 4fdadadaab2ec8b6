"""Finding runs by an argument, and exact matches before partial ones."""

import pytest

from batchq import App, ConfigError, Selection
from batchq.core.reporting import history
from batchq.core.reporting.text_search import as_json, fold_case, whole_word
from batchq.features.history.queries import RunFilter, find


@pytest.fixture
def app():
    app = App("memory:")
    app.bill = app.job(name="bill")(lambda customer, event="", order=None: None)
    with app.testing() as app.harness:
        yield app


@pytest.mark.parametrize(
    ("argument", "count"),
    [
        ("customer=4711", 3),
        ("0=4711", 3),
        ("event=evt_8", 1),
        ("event=EVT_8", 0),
        ('event=Straße "7"', 1),
        ("order.paid=true", 1),
        ("other=4711", 0),
    ],
)
def test_argument_finds_the_runs_of_the_jobs_that_it_finds(app, argument, count):
    app.bill.enqueue(4711, "evt_8")
    app.bill.enqueue(customer=4711, event="evt_81")
    app.bill.enqueue("4711", event='Straße "7"')
    app.bill.enqueue(14711, "4711", {"paid": True})
    jobs = {job.id for job in app.jobs(selection=Selection(argument=argument))}
    app.harness.run_pending()
    found = app.runs(argument=argument)
    assert ({run.job_id for run in found}, len(found), found.unexamined) == (jobs, count, 0)


def test_runs_that_cannot_be_examined_are_counted(app):
    app.bill.enqueue(4711, "e" * 5000, dict.fromkeys(map(str, range(99)), 7))
    app.bill.enqueue("https://ada:secret@example.org/")
    app.harness.run_pending()
    assert len(app.runs(argument="customer=4711")) == 1
    for argument in ("event=" + "e" * 5000, "order.98=7", "customer=https://ada:secret@example.org/"):
        found = app.runs(argument=argument)
        assert (found, found.unexamined) == ([], 1)
    without_app = find(app.store, RunFilter(argument="customer=4711"))
    assert (without_app, without_app.unexamined) == ([], 1)
    with pytest.raises(ConfigError, match="tenant=acme"):
        app.runs(argument="4711")


@pytest.mark.parametrize("group", [None, "acme"])
@pytest.mark.parametrize("argument", ["customer=4711", "0=/orders"])
def test_runs_without_recorded_arguments_are_counted(app, group, argument):
    private = app.job(name="private", history="minimal", group=group)(lambda customer: None)
    no_arguments = app.job(name="no_arguments", group=group)(lambda: None)
    private.enqueue(4711)
    no_arguments.enqueue()
    app.cancel(no_arguments.enqueue().id)
    app.bill.enqueue(1)
    app.harness.run_pending()
    found = app.runs(argument=argument)
    assert (found, found.unexamined) == ([], 1)
    assert app.runs(argument=argument, handler="bill").unexamined == 0


@pytest.mark.gate
@pytest.mark.parametrize("search", ["4711", "EVT_8"])
def test_old_exact_match_comes_first_without_decoding_every_partial_one(app, monkeypatch, search):
    exact = app.bill.enqueue(4711, "evt_8").id
    for number in range(60):
        app.harness.run_for(1)
        newest = app.bill.enqueue(14711, f"evt_8{number}").id
    app.harness.run_pending()
    assert app.runs(search, limit=3)[0].job_id == newest
    decoded, summarize = [], history.summarize
    monkeypatch.setattr(history, "summarize", lambda row: decoded.append(row) or summarize(row))
    assert [run.job_id for run in app.runs(search, limit=2, exact_first=True)] == [exact, newest]
    assert len(decoded) < 10


@pytest.mark.parametrize(
    ("text", "exact", "partial"),
    [
        ("42", ["42", "order 42.", "a\n42", '{"id":42}', "/orders/42"], ["142", "420", "1.42", "42-b", "n42"]),
        ("a.b@x.org", ["<A.B@X.ORG>"], ["a.b@x.org.uk", "c.a.b@x.org"]),
        ("f(x)+", ["f(x)+"], ["gf(x)+"]),
    ],
)
def test_exact_match_is_a_whole_word(text, exact, partial):
    assert [one for one in exact + partial if whole_word(text).search(fold_case(as_json(one)))] == exact
