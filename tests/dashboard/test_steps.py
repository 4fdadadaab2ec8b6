"""Durable steps on the dashboard."""

import re
from dataclasses import replace

import pytest

from batchq import current_job, fixed
from batchq.features.metrics import store_metrics
from tests.support.dashboard import HTML, connect
from tests.support.steps import NEVER, add_handlers

SECRET = "cardQRSTUV"


@pytest.fixture
def calls(app):
    add_handlers(app, calls := [])
    return calls


@pytest.fixture
def jobs(app, calls):
    with app.testing() as harness:
        yield harness


def start(jobs, handler, *args, **kwargs):
    ref = handler.enqueue(*args, **kwargs)
    jobs.run_pending()
    return ref, f"/job?queue=default&id={ref.id}"


def test_page_shows_steps_signals_and_the_wait_as_text(app, client, jobs):
    ref, page = start(jobs, app.order, HTML, signal=HTML)
    ref.signal("early", {"url": f"https://user:{SECRET}@example.org"})
    text = client.text(page)
    for part in ("with no timeout", "1 charge completed", f"ValueError: declined {HTML}", "not yet received", "early"):
        assert part in text
    assert "<img src=x" not in client.html(page)
    for url in (page, page.replace("job?", "job.json?"), "/jobs?state=delayed", "/jobs.json?state=delayed"):
        assert not re.search(f"{NEVER}|{SECRET}", client.get(url).text), url
    assert "Until 2026-01-01 01:00:00 UTC" in client.text(start(jobs, app.order, timeout=3600)[1])


@pytest.mark.gate
def test_pages_name_count_and_select_the_jobs_that_sleep_or_wait(app, client, jobs, calls):
    calls.append("rested")
    (waiting, page), (other, _) = start(jobs, app.order), start(jobs, app.order, signal=HTML)
    sleeping, _ = start(jobs, app.nap, "rested")
    assert "delayed waiting for approval" in client.text(page)
    assert all(part in client.text("/") for part in ("1 waiting for approval", "1 sleeping"))
    counted = "/backlog?state=delayed&by=status"
    assert "waits_for=approval" in client.html(counted)
    assert not any("<img src=x" in client.html(url) for url in ("/", counted, "/jobs?state=delayed"))
    for query, expected in [("waits_for=approval", [waiting]), ("status=sleeping", [sleeping])]:
        text = client.text(f"/jobs?state=delayed&{query}")
        assert [ref for ref in (waiting, other, sleeping) if ref.id in text] == expected
    assert client.get("/jobs?status=asleep").status_code == 400


def test_parent_and_child_link_to_each_other(app, client, jobs):
    child = app.job(name="child", queue="other")(lambda: current_job().sleep("pause", 60))
    ref, page = start(jobs, app.job(name="parent", durable=True)(lambda: current_job().invoke("part", child)))
    [stored] = app.jobs(queue="other")
    assert all(part in client.text(page) for part in ("waiting for children", "Waits for 1 child job"))
    assert f'job?queue=other&amp;id={stored.id}"' in client.html(page)
    assert f'job?queue=default&amp;id={ref.id}"' in client.html(f"/job?queue=other&id={stored.id}")
    assert "job other/" not in client.html(page)
    app.cancel(stored.id)
    jobs.run_pending()
    assert "JobDead: cancelled" in client.text(page)


def test_invoke_is_one_row_with_the_state_and_result_of_its_child(app, client):
    declined = [1]

    @app.job(name="pay", max_attempts=1)
    def pay(n):
        if n in declined:
            raise ValueError("declined")
        return f"receipt {n}"

    @app.job(name="parent", durable=True)
    def parent():
        for n in range(3):
            current_job().invoke("pay", pay, n)

    with app.testing(raises=False, inline=False) as harness:
        ref, page = start(harness, parent)
        [child] = app.jobs(state="dead", job="pay")
        text, html = client.text(page), client.html(page)
        assert '1 pay invoke completed "receipt 0"' in text
        assert "2 pay#2 invoke dead JobDead: max_attempts: declined" in text
        assert f'id={child.id}">pay#2</a>' in html
        assert (html.count("Restart here"), "job default/" in text) == (2, False)
        assert ("did not catch" in text, "retry_on" in text) == (True, False)
        assert ("Suspended waiting for children" in text, "snoozed" in text) == (True, False)
        restart = re.findall(r'data-action="\.(/actions/restart[^"]+)"', html)[1].replace("&amp;", "&")
        assert "1 saved step from pay#2 on" in client.ask(restart)["detail"]
        stored = client.get(page.replace("job?", "job.json?")).json()["steps"]
        assert [one["kind"] for one in stored] == ["step", "wait"] * 2
        app.requeue(child.id)
        assert "2 pay#2 invoke pending Before its requeue: JobDead" in client.text(page)
        assert ref.get().state == "dead"


def test_pages_of_steps_count_each_invoke_once(app, client, jobs, monkeypatch):
    monkeypatch.setattr("batchq.dashboard.pages.steps.PAGE_SIZE", 2)
    child = app.job(name="child")(lambda: None)

    @app.job(name="parent", durable=True)
    def parent():
        for name in "abc":
            current_job().invoke(name, child)
        current_job().wait_for("go")

    _, page = start(jobs, parent)
    assert re.search("Steps 3 to 4 of 4.* 3 c invoke completed.* 4 go wait waiting", client.text(page))
    assert re.search("Steps 1 to 2 of 4.* 1 a invoke.* 2 b invoke", client.text(f"{page}&step=1"))
    assert "Attempts 0" not in client.text(page)


def test_renamed_wait_and_parked_job_have_advice_that_works(app, client, jobs):
    names = ["old"]
    review = app.job(name="review", durable=True)(lambda: current_job().wait_for(names[0]))
    (ref, page), (parked, parked_page) = start(jobs, review), start(jobs, review)
    names[0] = "new"
    answer = client.submit(f"/actions/signal?queue=default&id={ref.id}", form="f", name="new")
    assert "waiting for old, so the signal is kept for later" in answer.text
    assert f"batchq requeue {ref.id} -q default --from-step old" in client.text(page)
    app.restart(ref.id, "old")
    parked.signal("old")
    jobs.run_pending()
    assert [job.id for job in app.jobs(state="delayed")] == [parked.id]
    text = client.text(parked_page)
    assert text.index("job.patched") < text.index("1 old wait")
    assert not re.search("See the workers|Not started|snoozed", text)
    assert "job.patched" in client.text("/")


def test_overview_says_when_it_has_not_examined_every_delayed_job(app, client, jobs, monkeypatch):
    monkeypatch.setattr("batchq.admin.backlog.MAX_SUMMARIZED", 2)
    for _ in range(3):
        start(jobs, app.order)
    assert "2+ waiting for approval" in client.text("/")


@pytest.mark.parametrize("names", [["ship"], ["charge", "ship"]])
def test_page_shows_the_step_in_which_a_job_is_retried_and_dies(app, client, names):
    def call(name):
        if name == "ship":
            raise OSError(SECRET)

    @app.job(name="work", max_attempts=2, backoff=fixed(60))
    def work():
        for name in names:
            current_job().step(name, call, name)

    with app.testing(raises=False, inline=False) as harness:
        _, page = start(harness, work)
        assert f"{len(names)} ship failed OSError: {SECRET}" in client.text(page)
        harness.run_for(61)
        assert f"ship failed OSError: {SECRET} (2 attempts)" in client.text(page)
        assert client.html(page).count("Restart here") == len(names) - 1
        redacted = connect(app, redact=lambda job: replace(job, errors=()))
        assert SECRET not in redacted.html(page) + redacted.html(page.replace("job?", "job.json?"))


def test_signal_form_sends_once_and_is_absent_in_read_only_mode(app, client, jobs, calls):
    ref, page = start(jobs, app.order, signal=" padded ")
    assert "actions/signal" not in connect(app, read_only=True).html(page)
    form = {"form": re.search(r'name="form" value="(\w+)"', client.html(page))[1], "name": " padded "}
    url = f"/actions/signal?queue=default&id={ref.id}"
    assert client.submit(url, **form, value="{yes").status_code == 400
    assert [client.submit(url, **form, value="[1]").json()["changed"] for _ in range(2)] == [True, False]
    assert [one.name for one in app.steps(ref.id).signals] == [" padded "]
    jobs.run_pending()
    assert calls == ["x", [1]]
    assert client.submit(url, **form, value="2").status_code == 400


@pytest.mark.parametrize(("sent_after", "is_late"), [(10, False), (11, True)])
def test_signal_form_warns_if_the_wait_has_timed_out(app, client, jobs, sent_after, is_late):
    ref, _ = start(jobs, app.order, signal="go", timeout=10)
    jobs.advance(sent_after)
    answer = client.submit(f"/actions/signal?queue=default&id={ref.id}", form="f", name="go")
    assert ("Sent the signal go" in answer.text, "has timed out" in answer.text) == (True, is_late)


def test_restart_and_edit_choose_which_steps_run_again(app, client, jobs, calls):
    ref, page = start(jobs, app.doomed, ["a", "b", "c"])
    url = f"/actions/restart?queue=default&id={ref.id}&token=1&step=2"
    assert url.split("?")[0] in client.html(page)
    assert "2 saved steps from b on" in client.ask(url)["detail"]
    assert client.ask(url, count=2)["message"] == "Restarted the job from b."
    jobs.run_pending()
    assert client.submit(f"{url}&count=2").status_code == 400
    assert '<select name="steps" required>' in client.html(page)
    edit = f"/actions/edit?queue=default&id={ref.id}"
    assert client.submit(edit, **{"arg.names": '["a", "d"]'}).status_code == 400
    for steps in ("keep", "discard"):
        assert client.submit(edit, steps=steps, **{"arg.names": '["a", "d"]'}).status_code == 200
        jobs.run_pending()
    assert "".join(calls) == "abc" + "bc" + "d" + "ad"


@pytest.mark.gate
def test_long_timeline_is_paged(app, client, jobs):
    _, page = start(jobs, app.doomed, ["page"] * 5000)
    assert "4,951 to 5,000 of 5,000" in client.text(page)
    assert client.html(page).count("<rect") == 50
    rows = client.get(page.replace("job?", "job.json?step=51&")).json()["steps"]
    assert [row["name"] for row in rows] == [f"page#{n}" for n in range(51, 101)]


def scrub(job):
    errors = tuple(error | {"error": error["error"].replace(SECRET, "*")} for error in job.errors)
    return replace(job, args=[], result=str(job.result).replace(SECRET, "*"), errors=errors, show_steps=True)


@pytest.mark.parametrize(
    ("hook", "shown"),
    [
        (None, [SECRET, f"ValueError: declined {SECRET}", SECRET]),
        (lambda job: job, ["(hidden)", "Error: (hidden)", "(hidden)"]),
        (lambda job: 1 / 0, ["(hidden)", "Error: (hidden)", "(hidden)"]),
        (scrub, ["*", "ValueError: declined *", "*"]),
    ],
)
def test_redact_hook_must_ask_for_step_values(app, jobs, hook, shown):
    ref, page = start(jobs, app.order, SECRET)
    ref.signal("early", SECRET)
    client = connect(app, redact=hook)
    found = client.get(page.replace("job?", "job.json?")).json()
    assert [found["steps"][0]["value"], found["steps"][1]["error"], found["signals"][0]["value"]] == shown


@pytest.mark.gate
@pytest.mark.parametrize("hook", [None, lambda job: job])
def test_suspended_job_is_neither_a_failure_nor_backlog(app, jobs, calls, hook):
    client = connect(app, redact=hook)
    sleeper, _ = start(jobs, app.nap, "first")
    jobs.run_for(61)
    assert (sleeper.get().waits_for, len(sleeper.get().errors)) == ((), 1)
    assert "No failures" in client.text("/failures")
    assert 'batchq_queue_backlog{queue="default"} 0.0' in store_metrics(app.store)
    start(jobs, app.nap, "second")
    assert [client.get(f"/backlog.json?state={one}").json()["examined"] for one in ("waiting", "delayed")] == [1, 2]
    assert client.press("/failures", "Retry now") == "Moved 1 delayed job to pending."
    assert client.press("/backlog", "Cancel") == "Cancelled 1 waiting job."
    jobs.run_pending()
    assert "woke" not in calls
    client.press(f"/job?id={sleeper.id}", "Run now")
    jobs.run_pending()
    assert calls[-1] == "woke"


def test_workflow_steps_are_drawn_on_one_time_axis(app, client, jobs):
    with app.workflow() as flow:
        flow.add(app.echo, flow.add(app.echo, 1))
    jobs.clock.advance(10_000)
    jobs.run_pending()
    bars = re.findall(r'<rect class="(\w*)" x="([\d.]+)%" width="([\d.]+)%"', client.html(f"/workflow?id={flow.id}"))
    assert [(style, round(float(x)), round(float(width))) for style, x, width in bars][:2] == [
        ("pale", 0, 98),
        ("", 98, 2),
    ]
    assert len(bars) == 4
