"""An action changes only what it names, and every count and statement is true."""

import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TypedDict

import pytest

from batchq.cli.schedules import _state
from batchq.dashboard import graph
from batchq.features.history import samples


def test_a_list_and_its_action_select_the_same_jobs(app, jobs, client):
    for name in ("send", "mail.send", "billing.post"):
        app.job(name=name)(lambda: None).enqueue()
    assert re.search("No matching pending jobs .*needs the full name", client.text("/jobs?job=post"))
    assert [row["job"]["job"] for row in client.get("/jobs.json?job=send").json()["rows"]] == ["send"]
    assert client.press("/jobs?job=send", "Purge all matching") == "Purged 1 pending job."
    assert sorted(job.job for job in app.jobs()) == ["billing.post", "mail.send"]


def test_an_error_group_lists_its_different_messages(app, jobs, client):
    app.die.enqueue_many([("code 4",), ("code 5",), ("code 5",)])
    jobs.run_pending()
    assert "2 jobs: Dead: code 5 1 job: Dead: code 4" in client.text("/failures")
    [group] = client.get("/failures.json").json()["rows"]
    detail = client.ask(f"/actions/purge?state=dead&group={group['id']}")["detail"]
    assert detail.splitlines()[1:] == ["2 jobs: Dead: code 5", "1 job: Dead: code 4"]


@pytest.mark.parametrize(
    "form", ["HTTP {} from {}", "HTTP Error {}: {}", "Client error '{} x' {}", "{} Client Error {}"]
)
def test_each_http_status_has_its_own_error_group(app, jobs, client, form):
    app.die.enqueue_many([(form.format(status, number),) for number, status in enumerate((404, 429, 429))])
    jobs.run_pending()
    assert [group["count"] for group in client.get("/failures.json").json()["rows"]] == [2, 1]


def test_purged_job_is_not_called_dead_or_unrecorded(app, jobs, client):
    app.die.options(job_id="one").enqueue("tulip")
    jobs.run_pending()
    app.purge(state="dead")
    for text in ("tulip", "rose"):
        assert "A purge records no arguments" in client.text(f"/search?search={text}")
    page = client.text("/job?id=one")
    assert "This job was purged" in page
    assert "not recorded" not in page


def test_edit_says_that_the_dashboard_may_have_older_code_than_the_workers(app, jobs, client):
    def deploy(function):
        app.registry.clear()
        return app.job(name="sync")(function)

    deploy(lambda user: None).options(job_id="one").enqueue("ann")
    deploy(lambda user, port: None)
    jobs.run_pending()
    assert "restart the dashboard" not in client.text("/job?id=one")
    deploy(lambda user: None)
    assert "restart the dashboard" in client.text("/job?id=one")
    assert "restart the dashboard" in client.send_form("/job?id=one", user="bob").json()["message"]


def test_advice_for_an_ambiguous_integer_is_an_integer(app, client):
    @app.job(name="count")
    def count(items: int): ...

    assert "write it like 1234" in client.send_form("/enqueue?job=count", items="1,250").json()["errors"]["arg.items"]
    assert "1234.5" not in client.send_form("/enqueue?job=count", items="1,250").text


def test_a_second_override_keeps_what_it_does_not_give(app, jobs, client):
    client.submit("/actions/set-limit", name="echo", rate="1/m", **{"for": "1h"})
    jobs.run_for(600)
    assert "limit 2, rate 1/1m for 50m" in client.submit("/actions/set-limit", name="echo", limit="2").json()["message"]
    app.set_limit("echo", rate="5/m")
    [gate] = app.store.gates("default")
    assert (gate.override.text, gate.override.until_ms) == ("limit 2, rate 5/1m", app.store.now_ms() + 3_000_000)


def test_search_says_that_long_arguments_were_not_searched(app, jobs, client):
    app.job(name="note")(lambda text: None).enqueue("x" * 5000 + "needle")
    jobs.run_pending()
    for page in ("search", "runs"):
        assert "not searched whole" in client.text(f"/{page}?search=needle")


def test_a_job_that_dies_of_its_arguments_has_a_run(app, jobs):
    @app.job(validate=True)
    def count(number: int): ...

    ref = count.enqueue("abc")
    jobs.run_pending()
    assert ref.get().reason == "bad_arguments"
    assert [(run.outcome, run.args) for run in app.runs()] == [("dead", ["abc"])]


def test_an_import_mentions_its_deleted_and_excluded_rows(app, jobs, client, tmp_path):
    (tmp_path / "rows.csv").write_text("text,padding\na,x\nb,x\nTotal,x\n")
    page = f"/imports?id={app.import_file(tmp_path / 'rows.csv', app.die, exclude_rows='text=Total').id}"
    jobs.run_pending()
    assert "missing" not in client.text(page)
    app.purge(state="dead", error="b")
    assert re.search("1 excluded row .* Of the 2 failed rows, 1 are missing", client.text(page))


def test_lag_and_drain_time_count_the_jobs_behind_a_limit(app, backend, jobs, client):
    app.job(name="call", rate="1/s")(lambda: None).enqueue_many([()] * 100)
    backend.advance(30_000)
    jobs.run_pending()
    stats = app.store.stats("default")
    assert (stats.counts["pending"], stats.limited, stats.lag_ms) == (0, 99, 30_000)
    samples.record(app.store, "default")
    jobs.run_for(9)
    assert re.search(r"39s 1m \d+s Pause", client.text("/"))


def test_a_growing_backlog_is_a_problem_while_every_worker_is_busy(app, backend, jobs, client):
    app.echo.enqueue()
    samples.record(app.store, "default")
    backend.advance(10_000)
    app.echo.enqueue()
    for state, is_problem in (("idle", False), ("busy", True)):
        app.store.publish("m", {"id": "m", "queues": ["default"], "workers": [{"state": state}]}, 60_000)
        assert ("growing while every worker is busy" in client.text("/")) == is_problem
    assert re.search('href="./backlog[^>]*>growing<', client.html("/"))


def test_cancelling_a_job_that_has_started_says_what_was_done(app, jobs, client):
    replies = []

    @app.job
    def first():
        replies.append(client.ask(f"/actions/cancel?state=delayed&queue=default&id={own.id}", count=1))

    own = first.enqueue()
    jobs.run_pending()
    assert [reply["message"] for reply in replies] == ["Asked 1 active job to stop."]


def test_a_batch_that_was_left_open_says_how_to_close_it(app, jobs, client):
    with suppress(KeyError), app.batch("report") as batch:
        app.echo.enqueue()
        raise KeyError
    jobs.run_pending()
    assert re.search(
        f"report open .* callbacks wait .* batchq batch {batch.id} -q default --close", client.text("/batches")
    )
    app.get_batch(batch.id).close()
    assert "report completed" in client.text("/batches")


def test_a_queue_that_nothing_knows_has_no_page(app, jobs, client):
    missing = client.get("/?queue=nope")
    assert (missing.status_code, "There is no queue nope" in missing.text, "Pause<" in missing.text) == (
        404,
        True,
        False,
    )
    app.store.publish("m", {"id": "m", "queues": ["served"], "workers": [{}]}, 60_000)
    app.pause("held")
    assert [client.get(f"/?queue={name}").status_code for name in ("default", "served", "held")] == [200] * 3


def test_a_search_for_spaces_asks_for_a_text(client):
    assert "Nothing to search for" in client.text("/search?search=++")


def test_the_field_of_a_record_lists_its_keys(app, client):
    @dataclass
    class Address:
        street: str
        floor: int = 0

    class Parcel(TypedDict):
        grams: int

    @app.job(name="ship")
    def ship(to: Address | None, parcel: Parcel, note: str): ...

    assert re.findall(r"with the keys (\w+(?:, \w+)*)", client.text("/enqueue?job=ship")) == ["street, floor", "grams"]


def test_an_inactive_schedule_is_also_shown_as_paused(app, backend, jobs, client):
    jobs.run_for(1)
    client.submit("/actions/pause-schedule?queue=default&name=leap-day")
    backend.advance(600_000)
    [one] = app.schedules()
    assert _state(one) == "inactive,paused"
    assert "leap-day inactive paused" in client.text("/schedules")
    assert re.search("queue mail .* No schedules in this queue", client.text("/schedules?queue=mail"))


def test_one_date_for_since_and_until_selects_that_day(app, jobs, client):
    app.echo.enqueue()
    jobs.run_for(1)
    day = datetime.fromtimestamp(app.runs()[0].ended_ms / 1000, UTC).date()
    assert len(client.get(f"/runs.json?since={day}&until={day}").json()["rows"]) == 1


def test_resuming_a_cancelled_workflow_says_so(app, jobs, client):
    with app.workflow("report") as flow:
        flow.add(app.die, "no")
    jobs.run_pending()
    flow.cancel()
    reply = client.ask(f"/actions/resume-workflow?id={flow.id}")
    assert (reply["changed"], reply["message"]) == (False, "Nothing was restarted, because the workflow is cancelled.")


def test_an_edge_does_not_run_behind_a_step(app, jobs):
    with app.workflow("report") as flow:
        first = flow.add(app.echo)
        flow.add(app.echo, [first, flow.add(app.echo, first)])
    layout = graph.lay_out(list(flow.steps()))
    [(left, lane)] = [match.groups() for edge in layout.edges for match in re.finditer(r" (\d+),(\d+)H", edge)]
    [middle] = [node for node in layout.nodes if node.x == int(left)]
    assert middle.y + graph.NODE_HEIGHT < int(lane) < layout.height
