"""A search tests the stored text of a job before it decodes the job, which must not change what it finds."""

from unittest.mock import patch

import pytest

from batchq import App
from batchq.client.scan import Scan
from batchq.core.formats.states import State
from batchq.core.reporting.selection import Selection
from batchq.job import NewJob
from tests.support.commands import JobFactory

STATES = [State.PENDING, State.DELAYED, State.DEAD]
#: Another language's library may write this for ["é/x", 100.0].
FOREIGN_ROW = rb'{"job": "foreign", "args": ["\u00c9\/x", 1e2]}'
TEXTS = [
    *("ID-7", "shop.Ship", "STRASSE", 'say "hi"', "a\\b", "one\ntwo", '"number":12', "12}]", ']\n{"note'),
    *("{Tenant}", "Seq-1", "key-1", "id-7\nshop", "é/x", "100.0", "timed OUT", "Error: Timed"),
]


@pytest.fixture
def store(any_url, prefix):
    with App(any_url, prefix=prefix) as app:
        jobs = JobFactory(app.store)
        jobs.dead("failed", error="Timed out")
        app.enqueue("shop.ship", ["Straße", {"number": 12}], {"note": 'Say "hi" a\\b one\ntwo'}, job_id="id-7")
        app.enqueue("other", group="{tenant}")
        app.enqueue("other", sequence="seq-1")
        app.enqueue("other", unique="key-1", delay=60)
        app.store.enqueue("default", [NewJob("foreign", FOREIGN_ROW)])
        yield app.store


def test_search_finds_the_same_as_in_decoded_jobs(store):
    jobs = [one.job for one in Scan(store, ["default"], STATES).matches(decode=True)]
    for text in TEXTS:
        selection = Selection(search=text)
        expected = [job.id for job in jobs if selection.wants(job, 0)]
        assert len(expected) == 1, text
        assert [one.job.id for one in Scan(store, ["default"], STATES, selection).matches()] == expected, text


def test_search_decodes_only_the_jobs_that_may_match(store):
    kind = type(store.monitor())
    with patch.object(kind, "read", autospec=True, side_effect=kind.read) as read:
        assert len(list(Scan(store, ["default"], STATES, Selection(search="strasse")).matches())) == 1
    # The outline of an unusual row comes from the decoded job.
    assert {job_id for call in read.call_args_list for job_id in call.args[2]} - {"foreign"} == {"id-7"}
