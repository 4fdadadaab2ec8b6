"""Exact matches, filters by argument, and the suggestions of filter fields."""

import html
import re
from dataclasses import replace

import pytest

from batchq.client import scan
from batchq.dashboard import suggestions
from tests.support.dashboard import HTML, connect


def suggested(client, page):
    lists = re.findall(r'<datalist id="suggest-(\w+)">(.*?)</datalist>', client.html(page))
    return {name: list(map(html.unescape, re.findall('value="([^"]*)"', options))) for name, options in lists}


def all_pages(client, page, **params):
    while True:
        reply = client.get(f"/{page}.json", params=params).json()
        yield from reply["rows"]
        if not reply["next_page"]:
            return
        params |= reply["next_page"]


@pytest.mark.gate
@pytest.mark.slow_variants("spool|memory")
@pytest.mark.parametrize("exact_count", [1, 60])
def test_exact_matches_come_first_and_paging_loses_nothing(app, jobs, client, exact_count):
    exact = {app.echo.enqueue(4711).id for _ in range(exact_count)}
    jobs.run_for(5)
    partial = {app.echo.enqueue(14711).id for _ in range(60)}
    jobs.run_for(5)
    listed = [row["job"]["id"] for row in all_pages(client, "jobs", state="completed", search="4711")]
    runs = [row["job_id"] for row in all_pages(client, "runs", search="4711")]
    for ids in (listed, runs):
        assert (set(ids[:exact_count]), sorted(ids[exact_count:])) == (exact, sorted(partial))
    found = client.get("/search.json?search=4711").json()
    assert {found["jobs"][0]["job"]["id"], found["runs"][0]["job_id"]} <= exact
    assert {row["job_id"] for row in all_pages(client, "runs", argument="value=4711")} == exact


def test_search_continues_after_its_limit(app, client, monkeypatch):
    monkeypatch.setattr(scan, "SEARCH_LIMIT", 70)
    ids = [app.echo.enqueue(14711 if number % 9 else 4711).id for number in range(150)]
    assert sorted(row["job"]["id"] for row in all_pages(client, "jobs", search="4711")) == sorted(ids)


@pytest.mark.parametrize("page", ["/runs", "/jobs"])
def test_filters_suggest_only_what_the_hook_shows(app, page, monkeypatch):
    with app.testing() as jobs:
        app.die.options(group=HTML).enqueue("no", padding="card")
        jobs.run_pending()
        found = suggested(connect(app), page)
        assert found == {"argument": ["padding=", "text="], "job": list(app.registry.names()), "job_group": [HTML]}
        hidden = connect(app, redact=lambda job: replace(job, kwargs={}, group=""))
        assert suggested(hidden, page) == {"argument": ["text="], "job": list(app.registry.names())}
        assert list(all_pages(hidden, "runs", argument="padding=card")) == []
        monkeypatch.setattr(suggestions, "MAX_SUGGESTIONS", 2)
        assert len(suggested(connect(app), page)["job"]) == 2
