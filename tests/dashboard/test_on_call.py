"""Dashboard pages and forms for investigating a job and acting on it."""

import io
import re

import openpyxl
import pytest

from batchq import App, Breaker, Dead, State, current_job
from batchq.cli import main
from batchq.job import Completed
from tests.support.dashboard import HTML, connect
from tests.support.operations import Q
from tests.support.runs import report


@pytest.fixture
def jobs(app):
    with app.testing() as jobs:
        yield jobs


@pytest.fixture
def invoice(app):
    @app.job(name="billing.invoice", queue="billing")
    def invoice(customer: int, code: str = "", *, copies=1):
        current_job().annotate(printer=HTML)
        if customer < 0:
            raise Dead("no such customer")
        return copies

    return invoice


@pytest.mark.gate
def test_finished_job_is_found_by_an_argument_and_has_a_page(app, jobs, client, invoice, logs_arguments):
    ref = invoice.enqueue(4711, HTML)
    invoice.enqueue(-12)
    jobs.run_pending()
    for query, count in {
        "search=customer": 1,
        "job=invoice&since=1h": 2,
        "outcome=failed": 1,
        "until=2001-01-01": 0,
        "job_group=x": 0,
    }.items():
        assert len(client.get(f"/runs.json?{query}").json()["rows"]) == count, query
    assert ref.id in client.text("/search?search=4711")
    assert client.get(f"/search?search={ref.id}").url.path == "/job"
    text = client.text(f"/job?id={ref.id}")
    assert re.search(r"invoice completed Completed .* It took [\d.]+m?s", text)
    assert ("called with [4711, " in text, f"printer {HTML}" in text) == (True, True)
    assert "<img src=x" not in client.html(f"/job?id={ref.id}") + client.html("/runs")
    assert client.get("/runs?since=yesterday").status_code == 400


def test_finished_job_can_run_again_only_if_its_arguments_were_recorded_exactly(app, jobs, client, invoice):
    refs = [invoice.enqueue(1, code) for code in ("short", "long " * 1000, "https://me:pass@example.com")]
    refs += [invoice.enqueue(1, copies=many) for many in ([0] * 1200, dict.fromkeys(map(str, range(900))))]
    jobs.run_pending()
    pages = [client.html(f"/job?id={ref.id}") for ref in refs]
    assert ["actions/run-again" in page for page in pages] == [True] + [False] * 4
    client.send_form(f"/job?id={refs[0].id}")
    assert [job.args for job in app.jobs()] == [[1, "short"]]


def test_runs_are_paged_without_gaps(app, jobs, client):
    ids = app.echo.enqueue_many(((number,) for number in range(60)), ids=True).ids
    jobs.run_pending()
    first = client.get("/runs.json").json()
    second = client.get("/runs.json", params=first["next_page"]).json()
    assert sorted(run["job_id"] for run in first["rows"] + second["rows"]) == sorted(ids)


def test_search_covers_names_and_every_state(app, jobs, client, invoice):
    with app.workflow("month end") as flow:
        flow.add(invoice, -1)
    jobs.run_pending()
    invoice.enqueue(2)
    found = client.get("/search.json?search=INVO").json()
    assert [row["job"]["state"] for row in found["jobs"]] == ["pending", "dead"]
    assert "month end" in client.text(f"/search?search={flow.id[-8:]}")


def test_rate_limited_job_shows_why_it_waits(app, jobs, client):
    app.limited.enqueue("api")
    waiting = app.limited.enqueue("api")
    jobs.run_pending()
    for page in ("/jobs?state=delayed", f"/job?id={waiting.id}"):
        assert "Waits for a rate limit of 1 per 1h" in client.text(page)
        assert re.search('disabled title="Waits for[^>]*>Run now', client.html(page))
    assert "limited:api" in client.text(f"/limit?queue=default&id={waiting.id}")
    reply = client.ask(f"/actions/run?state=delayed&queue=default&id={waiting.id}")
    assert (reply["changed"], reply["message"][:16]) == (False, "Nothing changed.")
    client.press("/limits", "Open circuit")
    assert re.search("default no pool open circuit 0 0 1 0 1 .* limited", client.text("/"))


def test_retry_now_is_disabled_for_failures_behind_a_circuit(app, jobs, client):
    @app.job(name="call", breaker=Breaker(2, reset=3600), backoff=[60, 600])
    def call():
        raise ConnectionError("down")

    call.enqueue_many([(), ()])
    jobs.run_for(60)
    assert re.search("disabled title=[^>]*circuit[^>]*>Retry now", client.html("/failures"))
    assert "2 waiting for a limit or a circuit" in client.text("/failures")
    jobs.run_for(3570)
    # The probe has failed and waits for its own backoff, which can be skipped.
    [group] = connect(app).get("/failures.json").json()["rows"]
    assert app.store.now_ms() - group["last_ms"] <= 60_000
    assert connect(app).press("/failures", "Retry now").startswith("Moved 1 delayed job to pending.")


def test_workflow_command_shows_that_a_queue_is_paused(tmp_path, capfd):
    with App(f"spool:{tmp_path}") as app:
        with app.workflow("report") as flow:
            flow.add(app.job(name="step")(lambda: None))
        app.store.pause("default")
    assert main(["workflow", flow.id, f"--url=spool:{tmp_path}"]) == 0
    assert "pending (queue paused)" in capfd.readouterr().out


def test_dead_step_is_edited_and_its_workflow_continues(app, jobs, client, invoice):
    with app.workflow("month end") as flow:
        last = flow.add(app.echo, flow.add(invoice, -1, copies=2**53 + 1))
    jobs.run_pending()
    page, action = f"/job?id={flow.id}.0", f"/actions/edit?queue=billing&id={flow.id}.0"
    assert "copies 9007199254740993" in client.text(page).partition("Edit and requeue")[2]
    assert "has not been enqueued" in client.text(f"/job?id={flow.id}.1")
    for copies in ("[1", "[" * 300 + "]" * 300):
        assert client.send_form(page, copies=copies).status_code == 400
    assert client.send_form(page, customer="7", copies="3").status_code == 200
    jobs.run_pending()
    assert last.result() == 3
    assert re.search("Completed .* Attempt 1 completed .* Attempt 1 dead .* With the arguments -1", client.text(page))
    assert client.submit(action).text == "Only a dead or parked job can be edited."


def test_enqueue_form_defaults_to_the_priority_of_the_handler(app, client):
    app.job(name="urgent", priority=5)(lambda: None)
    client.submit("/actions/enqueue", job="urgent", priority="")
    client.submit("/actions/enqueue", job="urgent", priority="0")
    assert sorted(job.priority for job in app.jobs()) == [0, 5]


def test_enqueue_form_validates_and_enqueues_a_job(app, jobs, client, invoice, caplog):
    assert re.search("customer int code str .* copies", client.text("/enqueue?job=billing.invoice"))
    fields = {"job": "billing.invoice", "arg.customer": "4711", "arg.code": "007", "arg.copies": '["a"]'}
    for wrong in ({"arg.customer": ""}, {"arg.customer": "x"}, {"arg.copies": "[1"}, {"job": "ech"}, {"delay": "x"}):
        assert client.submit("/actions/enqueue", **fields | wrong).status_code == 400, wrong
    assert client.submit("/actions/enqueue", job="echo", args="[1, 2]").status_code == 400
    assert client.submit("/actions/enqueue", job="echo", args="x" * 2**20).status_code == 413
    reply = client.submit("/actions/enqueue", **fields, delay="10m", priority="-5").json()
    [job] = app.jobs()
    assert (job.queue, job.state, job.priority) == ("billing", State.DELAYED, -5)
    assert (job.args, job.kwargs) == ([4711], {"code": "007", "copies": ["a"]})
    assert reply["link"].endswith(job.id)
    event = caplog.records[-1].batchq
    assert (event["target"], event["result"]) == ("job=billing.invoice", f"Enqueued job {job.id}.")
    assert '<form class="fields"' not in connect(app, read_only=True).html("/enqueue")


def test_only_selected_rows_are_changed(app, jobs, client):
    refs = [app.echo.options(queue=queue).enqueue() for queue in ("a", "a", "b")]
    action = "/actions/cancel?state=pending&selection=1"
    assert client.submit(action, count="3").json()["message"] == "No jobs are selected."
    selected = {f"selected {ref.queue} {ref.id}": "on" for ref in refs[1:]}
    question = client.submit(action, **selected).json()
    assert question["question"] == "Cancel 2 pending jobs?"
    client.submit(action, **selected, **question["params"])
    assert [job.id for job in app.jobs()] == [refs[0].id]


def test_backlog_page_counts_and_cancels_a_tenants_jobs(app, jobs, client):
    app.echo.enqueue_many([("acme",)] * 3 + [("initech",)])
    app.echo.options(delay=60).enqueue("acme")
    assert re.search("acme 4 / 5 .* initech 1 / 5", client.text("/backlog?arg=0"))
    detail = client.ask("/actions/cancel?state=waiting&argument=0=acme")["detail"]
    assert "Jobs with argument '0=acme' that are not suspended in all" in detail
    assert client.press("/backlog?arg=0", "Cancel") == "Cancelled 4 waiting jobs."
    assert [job.args for job in app.jobs()] == [["initech"]]


def test_argument_filter_uses_the_handlers_and_counts_the_jobs_that_it_cannot_examine(app, jobs, client, invoice):
    invoice.enqueue(7)
    invoice.enqueue(customer=7)
    app.enqueue("elsewhere", [7], queue="other")
    for page in ("/jobs?argument=customer=7", "/backlog?arg=customer"):
        assert "1 job could not be examined" in client.text(page)
    prompt = client.ask("/actions/cancel?state=waiting&argument=customer=7")
    assert prompt["params"]["count"] == 2
    assert "1 job could not be examined" in prompt["detail"]


def test_feed_shows_its_changes_and_its_replaced_import(app, jobs, client, invoice, tmp_path):
    file = tmp_path / "invoices.csv"
    for rows in ("1,a\n2,a\n3,a\n", "1,a\n2,b\n4,a\n"):
        file.write_text(f"customer,code\n{rows}")
        app.import_file(file, invoice, name="invoices", key="customer")
    text = client.text("/imports")
    assert "Feed: 1 new · 1 changed · 1 repeated · 0 removed · 3 replaced" in text
    assert re.search(r"invoices replaced .* 3 replaced by a later import", text)


@pytest.mark.gate
def test_import_shows_its_failed_rows_and_can_be_cancelled(app, jobs, client, invoice, tmp_path):
    file = tmp_path / "invoices.csv"
    file.write_text("customer,code\n1,a\n-2,=SUM(A1)\n3,c,extra\n")
    app.import_file(file, invoice, types="handler")
    jobs.run_pending()
    [found] = client.get("/imports.json").json()["rows"]
    assert (found["completed"], found["rejected"], found["dead"]) == (1, 1, 1)
    assert re.search(r"invoices.csv finished .* import with 1 rejected row 1 / 3 ", client.text("/batches"))
    assert re.search(
        r"2 failed rows .* 3 Dead: no such customer -2 =SUM\(A1\) 4 ", client.text(f"/imports?id={found['id']}")
    )
    download = client.get(f"/failed-rows.csv?id={found['id']}")
    assert (len(download.text.splitlines()), "'=SUM(A1)" in download.text) == (3, True)
    assert "./failed-rows.xlsx" in client.get(f"/imports?id={found['id']}").text.partition("failed-rows.csv")[0]
    workbook = openpyxl.load_workbook(io.BytesIO(client.get(f"/failed-rows.xlsx?id={found['id']}").content))
    assert [cell.value for cell in workbook.active[2][3:5]] == ["-2", "=SUM(A1)"]
    file.write_text('customer,headers\n1,"{""Authorization"": ""hunter2""}",extra\n')
    page = f"?id={app.import_file(file, app.job(name='call')(lambda customer, headers: None)).id}"
    assert "hunter2" not in client.text(f"/imports{page}")
    assert [client.get(f"/failed-rows.{kind}{page}").status_code for kind in ("csv", "xlsx")] == [403, 403]
    file.write_text("customer\n5\n6\n")
    with pytest.warns(UserWarning, match="has 2 failed rows"):
        app.import_file(file, invoice, types="handler")
    assert client.press("/imports", "Cancel import") == "Cancelled the import and 2 jobs."


def test_handlers_are_compared_across_a_deployment(app, jobs, client):
    app.echo.options(queue=Q).enqueue()
    report(app.store, "v1", 120, Completed(None))
    jobs.advance(180)
    report(app.store, "v2", 480, Completed(None))
    assert re.search(r"send \S+ 200 0 .* \+[23]\d\d% .* 2s Dashed lines mark deployments: v2", client.text("/handlers"))
    assert len(re.findall(r'class="mark" d="(?:M[\d.]+,0V100){2}"', client.html("/handlers?job=send"))) == 7


def test_failing_schedule_is_flagged(app, client):
    app.schedule(app.die, args=["disk full"], every=60, name="backup")
    with app.testing() as jobs:
        jobs.advance(60)
        jobs.run_pending()
        assert re.search("backup active failing .* ✕", client.text("/schedules"))


def test_stored_schedules_are_filtered_paged_found_and_deleted(app, client, jobs):
    for name in (HTML, *(f"digest:{n:02}" for n in range(60))):
        app.save_schedule(app.echo, name=name, every=60)
    assert HTML not in client.html("/schedules")
    first = client.get("/schedules?prefix=digest").text
    assert ("digest:49" in first, "digest:50" in first, "cursor=digest%3A49" in first) == (True, False, True)
    assert re.findall(r"digest:\d+", client.text("/schedules?cursor=digest:57")) == ["digest:58", "digest:59"]
    assert "digest:07" in client.text("/search?search=digest:0")
    client.press("/schedules?prefix=digest:07", "Pause")
    assert app.get_schedule("digest:07").paused
    client.press("/schedules?prefix=digest:07", "Delete")
    assert app.get_schedule("digest:07") is None


def test_failing_schedules_are_found_behind_healthy_ones(app, client, jobs, monkeypatch):
    for n in range(52):
        app.save_schedule(app.echo, name=f"digest:{n:02}", cron="@yearly")
    app.save_schedule(app.die, name="sync", every=60, args=["disk full"])
    jobs.run_for(60)
    text = client.text("/schedules?show=problems")
    assert ("sync active failing" in text, "digest:" in text) == (True, False)
    monkeypatch.setattr("batchq.dashboard.pages.queues.MAX_SCHEDULES", 40)
    first = client.get("/schedules?show=problems").text
    assert ("so far" in first, "cursor=digest%3A39" in first) == (True, True)
    assert "sync active failing" in client.text("/schedules?show=problems&cursor=digest:39")


def test_queue_metrics_are_served(app, client):
    app.echo.enqueue()
    assert re.search(r'queue="default",state="pending"} 1', client.get("/metrics").text)


def test_failed_rows_have_a_cell_for_each_column_and_mark_the_faulty_one(app, jobs, client, tmp_path):
    file = tmp_path / "stock.csv"
    file.write_text("#<i>,qty,note\na,1,x\n<b>,,y\nc,3\nd,4,z,more\n" + "e,5,x\n" * 20)
    imported = app.import_file(file, app.job(name="save")(lambda **row: None), types="qty:int", skip_lines=0)
    section = client.html(f"/imports?id={imported.id}").partition('data-key="failed"')[2]
    header, *rows = section.split("<tr>")[1:]
    assert re.findall(r"<th [^>]*>(.*?)</th>", header)[1:] == ["#&lt;i&gt;", "qty", "note", "Extra cells"]
    cells = [re.findall(r"<code>(.*?)</code>", row) for row in rows]
    assert cells == [["&lt;b&gt;", "", "y"], ["c", "3", ""], ["d", "4", "z", "more"]]
    assert [re.findall(r'data-label="([^"]*)"><mark', row) for row in rows] == [["qty"], [], []]


def test_jobs_page_opens_on_a_state_with_jobs_unless_a_link_or_a_program_asks(app, jobs, client):
    assert "No pending jobs" in client.text("/jobs")
    dead = app.die.enqueue("no")
    jobs.run_pending()
    assert dead.id in client.text("/jobs")
    assert "No pending jobs" in client.text("/jobs?state=pending")
    assert client.get("/jobs.json").json()["rows"] == []


def test_attempts_show_the_maximum_of_the_job_or_its_handler(app, jobs, client):
    refs = [app.fail.enqueue("no"), app.fail.options(max_attempts=18).enqueue("no"), app.die.enqueue("no")]
    jobs.run_pending()
    for ref, shown in zip(refs, ["1 of 2", "1 of 18", "1"], strict=True):
        assert f"<dt>Attempts</dt><dd>{shown}</dd>" in client.html(f"/job?id={ref.id}")
        assert f'"Attempts">{shown}</td>' in client.html(f"/jobs?state=all&search={ref.id}")
