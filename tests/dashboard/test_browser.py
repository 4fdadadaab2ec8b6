"""The dashboard in Chromium, against servers on loopback."""

import os
import re
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from datetime import date
from decimal import Decimal

import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.routing import Mount

from batchq import App, Dead
from batchq.dashboard import Dashboard, local_only
from batchq.worker.runner import Runner
from tests.features.feeds.prices import Prices
from tests.support.browser import browser, page
from tests.support.dashboard import HTML
from tests.support.dependencies import require
from tests.support.servers import Server, flavours
from tests.support.steps import add_handlers
from tests.support.waiting import until

__all__ = ["browser", "page"]
pytestmark = pytest.mark.process


@contextmanager
def mounted(app, page):
    web = Starlette(routes=[Mount("/ops/job-queue", Dashboard(app, auth=local_only))])
    server = uvicorn.Server(uvicorn.Config(web, log_config=None, ws="none", loop="asyncio"))
    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=server.run, args=([listening],))
        thread.start()
        try:
            page.goto(f"http://127.0.0.1:{listening.getsockname()[1]}/ops/job-queue")
            yield
        finally:
            page.close()
            server.should_exit = True
            thread.join()


def test_signal_form_sends_one_signal_for_a_double_click(app, page):
    add_handlers(app, [])
    with app.testing() as jobs, mounted(app, page):
        ref = app.order.enqueue()
        jobs.run_pending()
        page.goto(f"{page.url}job?id={ref.id}")
        page.fill("[name=value]", '{"by": "finance"}')
        page.dblclick("text=Send signal")
        page.get_by_text("Signals not yet received").wait_for()
        assert [(one.name, one.value) for one in app.steps(ref.id).signals] == [("approval", {"by": "finance"})]


def test_refresh_keeps_what_was_typed_into_the_form_of_a_job_that_moves_on(app, page):
    with app.testing() as jobs, mounted(app, page):
        ref = app.die.enqueue("first")
        jobs.run_pending()
        page.goto(f"{page.url}job?id={ref.id}")
        page.click("summary:text('Edit and requeue')")
        page.fill(".argument textarea", "typed")
        app.requeue(ref.id)
        page.evaluate("refresh({ isPoll: true })")
        assert page.inner_text("#live") == "Paused"
        page.click("text=Requeue with these arguments")
        page.wait_for_selector("#toast.bad")
        assert page.input_value(".argument textarea") == "typed"


def test_old_data_is_not_called_live(app, page):
    with app.testing(), mounted(app, page):
        shown = page.evaluate("readAt -= 83000, showStatus(), document.querySelector('#live').textContent")
        assert re.fullmatch(r"Delayed · \d+\w old", shown)


def test_live_updates_keep_state_and_actions_work_by_keyboard(app, page):
    with app.testing() as jobs, mounted(app, page):
        app.die.enqueue_many([(HTML,)] * 30)
        jobs.run_pending()
        page.wait_for_selector("#total-dead:text-is('30')")
        page.click("a.count.dead")
        page.wait_for_url(re.compile("state=dead"))
        assert HTML in page.inner_text("tbody tr")
        page.fill("[name=error]", "draft")
        page.locator("tbody a").nth(20).focus()
        page.keyboard.press("j")
        position = "[document.activeElement.href, Math.round(document.activeElement.getBoundingClientRect().top)]"
        link, top = page.evaluate(position)
        newest = app.die.enqueue(HTML)
        jobs.run_pending()
        page.get_by_text(newest.id).wait_for()
        assert page.evaluate(position) == [link, pytest.approx(top, abs=1)]
        assert page.locator("tbody a").nth(22).evaluate("link => link.href") == link
        assert (page.input_value("[name=error]"), page.locator("main img").count()) == ("draft", 0)
        page.get_by_text(newest.id).select_text()
        page.wait_for_selector("#live:has-text('Paused')")

        page.get_by_text("Purge all").press("Enter")
        page.get_by_text("Purge 31 dead jobs?").wait_for()
        page.keyboard.press("Escape")
        page.get_by_text("Requeue all").click()
        page.get_by_text("Requeue 31 dead jobs?").wait_for()
        page.keyboard.press("Tab")
        page.keyboard.press("Enter")
        page.get_by_text("No matching dead jobs").wait_for()
        assert app.store.stats("default").counts["pending"] == 31

        page.click("#theme")
        page.keyboard.press("/")
        page.keyboard.insert_text(newest.id)
        page.keyboard.press("Enter")
        page.get_by_text("Waits for a worker").wait_for()
        assert page.evaluate("getComputedStyle(document.body).colorScheme") == "dark"
        page.click("nav >> text=Limits")
        page.click("main >> text=Backoff")
        page.wait_for_url(re.compile("/backoff"))
        page.locator("[name=base]").press("ArrowRight")
        page.get_by_text("exponential(2, cap=3600").wait_for()
        assert "base=2" in page.url


def test_forms_and_selected_rows_work_and_are_accessible(app, page):
    require("axe_playwright_python")
    from axe_playwright_python.sync_playwright import Axe

    def assert_accessible():
        assert [one["id"] for one in Axe().run(page).response["violations"]] == []

    with app.testing() as jobs, mounted(app, page):
        base = page.url
        page.goto(f"{base}enqueue")
        page.select_option("[name=job]", "die")
        page.fill("[name='arg.text']", "first try")
        page.keyboard.press("Enter")
        page.get_by_text("Waits for a worker").wait_for()
        jobs.run_pending()
        page.click("summary >> text=Edit and requeue")
        assert_accessible()
        page.fill("[name='arg.text']", "second try")
        page.click("text=Requeue with these arguments")
        page.get_by_text("Waits for a worker").wait_for()
        assert [job.args for job in app.jobs()] == [["second try"]]

        app.echo.enqueue_many([(1,), (2,)])
        page.goto(f"{base}jobs")
        page.check("#select-all")
        page.locator("tbody input").first.uncheck()
        page.click("text=Cancel selected")
        page.click("#confirm:text-is('Cancel 2 pending jobs')")
        page.get_by_text("Cancelled 2 pending jobs.").wait_for()
        assert [job.job for job in app.jobs()] == ["die"]
        page.set_viewport_size({"width": 390, "height": 664})
        page.goto(f"{base}?queue=default")
        assert page.get_by_role("region", name="No pool is running").bounding_box()["y"] < 220
        assert_accessible()


def test_form_explains_wrong_values_and_sends_exact_ones_once(app, page):
    calls = []

    @app.job(name="pay")
    def pay(amount: Decimal, due: date, note: str | None = "none given"):
        calls.append((amount, due, note))

    with app.testing() as jobs, mounted(app, page):
        page.goto(f"{page.url}enqueue?job=pay")
        page.fill("[name='arg.amount']", "19.90")
        page.fill("[name='arg.due']", "2026-02-30")
        page.fill("[name='arg.note']", " two")
        page.keyboard.press("Shift+Enter")
        page.keyboard.type("more")
        page.keyboard.press("Enter")
        page.keyboard.type("lines ")
        page.press("[name='arg.amount']", "Enter")
        page.locator(".argument:has([name='arg.due']:focus) .error", has_text="due:").wait_for()
        assert (page.input_value("[name='arg.amount']"), list(app.jobs())) == ("19.90", [])
        assert page.text_content("#toast") == ""

        def lose_reply(route):
            route.fetch()
            route.abort()

        page.route("**/actions/enqueue", lose_reply, times=1)
        page.fill("[name='arg.due']", "2026-03-01")
        page.keyboard.press("Enter")
        page.get_by_text("Failed to fetch").wait_for()
        page.keyboard.press("Enter")
        page.get_by_text("Waits for a worker").wait_for()
        page.get_by_text("This form has already enqueued").wait_for()
        jobs.run_pending()
        page.click("summary >> text=Run again")
        page.fill("[name='arg.note']", "")
        page.select_option("[name='empty.arg.note']", label="None")
        page.click("text=Enqueue as a new job")
        page.get_by_text("Waits for a worker").wait_for()
        jobs.run_pending()
    assert [(str(amount), due, note) for amount, due, note in calls] == [
        ("19.90", date(2026, 3, 1), " two\nmore\nlines "),
        ("19.90", date(2026, 3, 1), None),
    ]


def test_refused_filter_or_download_and_a_reset_are_reported_in_the_page(app, page, tmp_path):
    (tmp_path / "rows.csv").write_text("text,padding\nfirst,x\n")
    with app.testing() as jobs, mounted(app, page):
        base = page.url
        page.goto(f"{base}runs")
        page.fill("[name=since]", "yesterday")
        page.keyboard.press("Enter")
        page.locator("#toast", has_text="Invalid since").wait_for()
        assert (page.url, page.input_value("[name=since]")) == (f"{base}runs", "yesterday")

        imported = app.import_file(tmp_path / "rows.csv", app.die)
        jobs.run_pending()
        page.goto(f"{base}imports?id={imported.id}")
        with page.expect_download() as download:
            page.click("text=Download as CSV")
        assert "first" in download.value.path().read_text()
        page.route("**/failed-rows.csv*", lambda route: route.fulfill(status=503, body="The store is down."))
        page.click("text=Download as CSV")
        page.locator("#toast", has_text="The store is down.").wait_for()

        app.set_limit("echo", limit=1)
        page.goto(f"{base}limits")
        page.click("td a.name")
        page.wait_for_url(re.compile(r"/limit\?"))
        page.click("button:text-is('Reset')")
        page.locator("#toast", has_text="Reset echo").wait_for()
        page.get_by_text("it has no override").wait_for()


def test_focus_stays_in_the_table_when_a_reset_removes_its_row(app, page):
    with app.testing(), mounted(app, page):
        for name in ("die", "echo", "fail"):
            app.set_limit(name, limit=1)
        page.goto(f"{page.url}limits")
        page.focus("tr[data-key='default echo'] button:text-is('Reset')")
        page.keyboard.press("Enter")
        wait_for(page, "document.activeElement.closest('tr')?.dataset.key === 'default fail'")


def test_enqueue_can_be_submitted_again_after_a_lost_response(app, page):
    def lose_response(route):
        route.fetch()
        route.abort()

    with app.testing(), mounted(app, page):
        page.goto(f"{page.url}enqueue?job=echo")
        page.route("**/actions/enqueue", lose_response, times=1)
        page.click("#enqueue button.primary")
        page.locator("#toast", has_text="Submitting this form again is safe").wait_for()
        page.click("#enqueue button.primary")
        page.locator("#toast", has_text="already enqueued").wait_for()
        assert len(list(app.jobs())) == 1


def go_back(page, address):
    """Playwright's `go_back` waits for a load, which a page from the back/forward cache does not have."""
    with suppress(Exception):  # The page may be replaced before it has answered.
        page.evaluate("history.back()")
    wait_for(page, f"location.href.endsWith('{address}') && document.readyState === 'complete'")


def wait_for(page, condition):
    def is_met():
        with suppress(Exception):  # The page is being replaced.
            return page.evaluate(condition)

    until(is_met, condition)


def test_handler_menu_works_by_keyboard_and_after_back(app, page):
    with app.testing(), mounted(app, page):
        page.goto(f"{page.url}enqueue?job=die")
        page.focus("main select")
        for parameter in ("value", "text", "key"):
            page.keyboard.press("ArrowDown")
            page.wait_for_selector(f"[name='arg.{parameter}']")
            assert page.evaluate("document.activeElement.tagName") == "SELECT"
        page.keyboard.press("Tab")
        page.keyboard.insert_text("north")
        page.evaluate("refresh()")  # An update must keep the text.
        page.keyboard.press("Enter")
        page.wait_for_url(re.compile(r"/job\?"))
        assert [(job.job, job.args) for job in app.jobs()] == [("limited", ["north"])]

        go_back(page, "job=limited")
        assert page.input_value("main select") == "limited"
        go_back(page, "job=fail")
        page.fill("[name='arg.text']", "shown")
        assert page.input_value("main select") == "fail"
        page.keyboard.press("Enter")
        page.wait_for_url(re.compile(r"/job\?"))
        assert sorted(job.job for job in app.jobs()) == ["fail", "limited"]


def test_previous_handler_cannot_be_enqueued_while_the_next_one_loads(app, page):
    with app.testing(), mounted(app, page):
        page.goto(f"{page.url}enqueue?job=echo")
        page.context.set_offline(True)
        page.select_option("main select", "die")
        page.wait_for_selector("#outage:has-text('unreachable')")
        assert page.locator("main button.primary").count() == 0
        page.context.set_offline(False)
        page.wait_for_selector("[name='arg.text']")


def test_filters_after_back_are_those_that_the_page_applies(app, page):
    with app.testing(), mounted(app, page):
        base = page.url
        app.echo.enqueue(1)
        for name, field in [("jobs", "job"), ("backlog", "arg"), ("runs", "job"), ("schedules", "prefix")]:
            page.goto(f"{base}{name}?{field}=echo")
            page.fill(f"main input[name={field}]", "other")
            page.keyboard.press("Enter")
            page.wait_for_url(re.compile("=other"))
            go_back(page, "=echo")
            assert page.input_value(f"main input[name={field}]") == "echo", name


def test_page_from_the_back_forward_cache_resets_its_filters(app, page):
    """Playwright turns that cache off, so this sends the event with which the browser restores a page."""
    with app.testing(), mounted(app, page):
        page.goto(f"{page.url}jobs?job=echo")
        page.fill("main input[name=job]", "other")
        page.fill("#find", "other")
        page.evaluate("dispatchEvent(new PageTransitionEvent('pageshow', {persisted: true}))")
        assert (page.input_value("main input[name=job]"), page.input_value("#find")) == ("echo", "")


def test_outage_keeps_the_last_figures_and_the_page_recovers(page):
    server = Server(flavours()[0])
    try:
        producer = App(server.url, fallback=False)
        with producer, App(server.url, fallback=False, enqueue_timeout=1) as app, mounted(app, page):
            producer.enqueue("job")
            server.client.save()
            page.wait_for_selector("#total-pending:text-is('1')")
            server.kill()
            page.wait_for_selector("#outage:has-text('The store is unavailable')")
            assert re.search(r"figures below are [1-9]\d*[sm] old", page.inner_text("#outage"))
            assert page.inner_text("#total-pending") == "1"
            server.start()
            page.wait_for_selector("#outage", state="hidden")
            producer.enqueue("job")
            page.wait_for_selector("#total-pending:text-is('2')")
    finally:
        server.stop()


def test_demo_fills_every_page_at_phone_width(page, tmp_path):
    command = [sys.executable, "-m", "batchq", "demo", "--dashboard"]
    page.set_viewport_size({"width": 360, "height": 700})
    with subprocess.Popen(
        command, stderr=subprocess.PIPE, text=True, env=os.environ | {"TMPDIR": str(tmp_path)}
    ) as demo:
        try:
            url = next(found[0] for line in demo.stderr if (found := re.search(r"http://\S+/", line)))
            for name in (
                "backoff",
                "batches",
                "imports",
                "feeds",
                "workflows",
                "workers",
                "schedules",
                "limits",
                "failures",
                "runs",
                "jobs?state=dead",
                "",
            ):
                page.goto(url + name)
                page.wait_for_selector("tbody tr")
                assert page.evaluate("document.documentElement.scrollWidth") <= 360, name
            # Only the master's samples can produce a chart.
            page.wait_for_selector("svg[data-values]")
            page.set_viewport_size({"width": 1024, "height": 768})
            assert page.evaluate("document.querySelector('table').getBoundingClientRect().right") <= 1024
            page.goto("about:blank")
        finally:
            demo.terminate()
    assert (demo.returncode, list(tmp_path.iterdir())) == (0, [])


def test_hints_of_the_limit_form_fit_on_a_phone(app, page):
    is_cut = "field => { field.value = field.placeholder; return field.scrollWidth > field.clientWidth; }"
    page.set_viewport_size({"width": 390, "height": 664})
    with mounted(app, page):
        page.goto(f"{page.url}limits")
        fields = page.locator(".fields input:not([type=number])").all()
        assert [field.evaluate(is_cut) for field in fields] == [False] * 4


def test_every_button_of_a_refused_feed_is_in_view(page, tmp_path):
    prices = Prices(App(), tmp_path)
    prices.app.feed("prices", prices.save, key="sku", on_removed="remove", files=tmp_path / "*.csv")
    with prices.app.testing() as jobs, mounted(prices.app, page):
        for rows in ("a,1", "A,10"):
            prices.write(rows)
            jobs.run_for("6m")
        page.goto(f"{page.url}feeds")
        assert page.locator("tbody button").count() == 3
        for width in (768, 1024, 1280):
            page.set_viewport_size({"width": width, "height": 768})
            assert page.evaluate("document.querySelector('table').getBoundingClientRect().right") <= width


def test_refresh_moves_no_button_from_under_the_pointer(app, page):
    def add_and_poll(job_id, delay):
        app.echo.options(job_id=job_id).enqueue_in(delay)
        page.evaluate("refresh({ isPoll: true })")

    for days in 3, 4, 5:
        app.echo.options(job_id=f"day-{days}").enqueue_in(f"{days}d")
    with mounted(app, page):
        page.goto(f"{page.url}jobs?state=delayed")
        page.hover("tr[data-key$=day-4] button")
        assert page.evaluate("Boolean(isHeld())")
        add_and_poll("day-2", "2d")
        page.mouse.down()
        page.mouse.up()
        page.wait_for_selector("tr[data-key$=day-2]")
        assert [job.id for job in app.jobs(state="pending")] == ["day-4"]
        # The page is live after a click, until the pointer aims at another button.
        assert not page.evaluate("Boolean(isHeld())")
        page.hover("tr[data-key$=day-5] button")
        assert page.evaluate("Boolean(isHeld())")


def test_refresh_keeps_the_state_on_which_the_jobs_page_opened(app, page):
    with app.testing() as jobs, mounted(app, page):
        dead = app.die.enqueue("no")
        jobs.run_pending()
        page.goto(f"{page.url}jobs")
        app.echo.enqueue()
        page.evaluate("refresh()")
        page.get_by_text("Pending 1").wait_for()
        assert dead.id in page.inner_text("tbody")


def test_job_that_dies_again_can_be_edited_again_on_the_same_page(app, page):
    def edit_and_run(route):
        reply = route.fetch()
        jobs.run_pending()
        route.fulfill(response=reply)

    with app.testing() as jobs, mounted(app, page):
        app.die.options(job_id="one").enqueue("first")
        jobs.run_pending()
        page.goto(f"{page.url}job?id=one")
        # The page never sees the job while it is pending.
        page.route("**/actions/edit*", edit_and_run)
        for text in ("second", "third"):
            page.click("summary >> text=Edit and requeue")
            page.fill(".argument textarea", text)
            page.click("text=Requeue with these arguments")
            page.wait_for_selector("details:not([open]) > summary >> text=Edit and requeue")
            assert app.get("one").args == [text]


def test_password_stays_masked_after_each_way_of_editing(page, run, url):
    secrets, calls = ["vK7pQ2wZ9x", "Hn4bT8cY1m"], []

    def log_in(user: str, password: str):
        calls.append((user, password))
        raise Dead(f"refused {password}")

    def run_and_look():
        app.store.register("default", "worker", 60_000)
        [job], _ = runner.prepare_all(app.store.claim("default", "worker", 1, 0).claims)
        app.store.acknowledge("default", "worker", [runner.call(job)])
        page.goto(f"{base}job?id=one")
        page.click("summary >> text=Edit and requeue")
        assert page.input_value("[name='arg.password']") == "***"
        assert not any(secret in page.content() for secret in secrets)

    with App(url, durability="process") as app, mounted(app, page):
        app.job(name="log_in")(log_in).options(job_id="one").enqueue("ann", secrets[0])
        base, runner = page.url, Runner(app.registry, app.settings)
        run_and_look()
        for field, text in (("user", "bob"), ("password", secrets[1])):
            page.fill(f"[name='arg.{field}']", text)
            page.click("text=Requeue with these arguments")
            until(lambda: app.get("one").state == "pending", "the edit")
            run_and_look()
        for flag, text in (("--kwargs", '{"user": "cy"}'), ("--args", '["di", "***"]')):
            run("requeue", "one", flag, text).ended(0)
            run_and_look()
        app.requeue("one", args=["ed", secrets[1]])
        run_and_look()
    assert calls == [
        ("ann", secrets[0]),
        ("bob", secrets[0]),
        *((user, secrets[1]) for user in ("bob", "cy", "di", "ed")),
    ]
