"""Changing limits and quieting pools from the dashboard."""

import pytest

from batchq import App, Breaker
from batchq.core.formats.states import State
from tests.support.dashboard import HTML, connect

POOL = {"id": "m1", "host": "web-1", "pid": 7, "state": "running", "queues": [], "workers": [], "since_ms": 1}
HANDLERS = """
@app.job(threads=True)
def work(number):
    pass
"""


def test_limit_is_set_by_name_changed_on_its_page_and_reset(app, client):
    with app.testing():
        reply = client.submit("/actions/set-limit", name=f"limited:{HTML}", rate="5/s", **{"for": "2h"}).json()
        assert "rate 5/1s for 2h (code: rate 1/1h). Warning: No job with this key" in reply["message"]
        assert reply["changed"] is False
        assert "rate 5/1s, ends in 2h code: rate 1/1h" in client.text("/limits")
        assert "<img src=x" not in client.html("/limits")
        [row] = client.get("/limits.json").json()["rows"]
        client.submit(f"/actions/set-limit?queue=default&key={row['params']['key']}", limit="3")
        assert "override is limit 3, rate 5/1s, until 20" in client.text(
            f"/limit?queue=default&key={row['params']['key']}"
        )
        assert "Reset limited:" in client.press("/limits", "Reset")
        assert app.limits("default") == []
        for wrong in ({"name": "limted", "limit": "1"}, {"name": "echo"}, {"name": "echo", "limit": "1", "for": "0s"}):
            assert client.submit("/actions/set-limit", **wrong).status_code == 400


def test_read_only_dashboard_has_no_controls(app):
    app.set_limit("echo", limit=1)
    app.store.publish("m1", POOL | {"limiters": []}, 60_000)
    with connect(app, read_only=True) as client:
        assert "data-action" not in client.html("/limits") + client.html("/workers")
        for action in ("set-limit?name=echo&limit=2", "reset-limit", "quiet?id=m1&count=1", "unquiet?id=m1"):
            assert client.submit(f"/actions/{action}").status_code == 403
    assert app.store.quiet_request("m1") is None


def test_pool_that_has_ended_is_not_asked_to_be_quiet(app, client):
    assert "no longer running" in client.submit("/actions/quiet?id=m1&count=1").text
    assert app.store.quiet_request("m1") is None


def test_running_pool_follows_the_dashboard(rig):
    def until_pool(**expected):
        rig.until(lambda: any(one.items() >= expected.items() for one in rig.store.masters()), f"pool is {expected}")

    def waiting():
        return [job.id for job in rig.store.jobs("default", State.DELAYED).jobs]

    rig.app(HANDLERS)
    # The two kinds of worker admit jobs differently.
    rig.start("--concurrency", "4" if rig.kind == "spool" else "1")
    until_pool(state="running")
    # This app has no handlers, as on a host that runs only the dashboard.
    with App(rig.url, prefix=rig.prefix, fallback=False) as app, connect(app) as client:
        assert client.submit("/actions/set-limit", name="work", rate="2/h").status_code == 200
        ids = rig.enqueue_many("work", [(number,) for number in range(6)])
        rig.until_counts(done=2, delayed=4)
        client.submit("/actions/set-limit", name="work", rate="4/h")
        rig.until_counts(done=4, delayed=2)
        assert set(waiting()) == set(ids[4:])

        client.press("/workers", "Quiet")
        until_pool(state="quiet")
        rig.until(lambda: rig.store.masters()[0]["workers"][0]["state"] == "quiet", "the worker is quiet")
        client.press("/limits", "Reset")
        rig.until_counts(done=4, pending=2)
        client.press("/workers", "Unquiet")
        rig.until_counts(done=6)


def test_backlog_has_no_button_that_would_change_other_jobs(app, client):
    app.die.enqueue_many([("acme", "news"), ("acme ", "news"), (" acme", "bill")])
    assert client.html("/backlog?by=arg:0").count("actions/cancel") == 2
    assert "actions/cancel" not in client.html("/backlog?by=arg:1&argument=0%3Dacme")


def limit_page(client):
    [row] = client.get("/limits.json").json()["rows"]
    return f"?queue=default&key={row['params']['key']}"


def test_page_of_a_circuit_says_that_it_has_closed(app, jobs, client):
    app.job(name="call", breaker=Breaker())(lambda: None)
    app.open_circuit("call", "default", 3600)
    app.enqueue("call")
    jobs.run_pending()
    page = f"/limit{limit_page(client)}"
    client.press(page, "Close circuit")
    jobs.run_pending()
    assert "The circuit is closed" in client.text(page)


def test_duration_alone_extends_an_override(app, jobs, client):
    app.set_limit("echo", rate="5/m", for_s=60)
    reply = client.submit(f"/actions/set-limit{limit_page(client)}", rate="", limit="", **{"for": "2h"})
    assert "rate 5/1m for 2h" in reply.json()["message"]
    assert app.limits("default")[0].override.until_ms == app.store.now_ms() + 7_200_000
    assert client.submit("/actions/set-limit", name="die", **{"for": "2h"}).status_code == 400


def test_temporary_override_does_not_end_a_permanent_one(app, jobs, client):
    app.set_limit("echo", limit=2)
    refused = client.submit("/actions/set-limit", name="echo", rate="1/s", **{"for": "1m"})
    assert (refused.status_code, "permanent override (limit 2)" in refused.text) == (400, True)
    jobs.advance(120)
    assert app.limits("default")[0].override.text == "limit 2"


@pytest.mark.parametrize("rate", ["1/1s", "7/90s", "3/1500ms", "9/25h"])
def test_table_shows_a_rate_as_the_form_accepts_it(app, jobs, client, rate):
    client.submit("/actions/set-limit", name="echo", rate=rate)
    assert f'"Rate">{rate}</td>' in client.html("/limits")
    assert f"rate {rate}, until reset" in client.text("/limits")
