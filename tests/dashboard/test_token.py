"""The token of `batchq dashboard`: directly, through a real nginx, and in Chromium."""

import httpx
import pytest

from batchq import App
from tests.support.browser import browser, page
from tests.support.nginx import bare_proxy, nginx, serving
from tests.support.waiting import DEADLINE_S, until

__all__ = ["browser", "page"]
pytestmark = pytest.mark.process

JOB = "/job?queue=default&id=one"


@pytest.fixture
def app(tmp_path):
    with App(f"spool:{tmp_path / 'spool'}") as app:
        app.call("welcome").options(job_id="one").enqueue("ada@example.org")
        yield app


def get(url):
    return httpx.get(url, trust_env=False, timeout=DEADLINE_S)


def test_only_a_client_with_the_token_reads_jobs(app, tmp_path):
    with serving(tmp_path, "dashboard") as address, nginx(tmp_path, bare_proxy(address)) as proxy:
        origin, token = address.split("/?token=")
        for base in (origin, proxy):
            for path in (JOB, f"{JOB}&token=", f"{JOB}&token=é{token[1:]}", "/", "/overview.json"):
                assert get(base + path).status_code == 403
            assert "ada@example.org" in get(f"{base}{JOB}&token={token}").text
        assert [get(f"{base}/metrics").status_code for base in (origin, proxy)] == [200, 403]


def test_token_is_private_and_outlasts_a_restart(tmp_path):
    def token(state):
        with serving(tmp_path, "dashboard", XDG_STATE_HOME=str(state)) as address:
            return address.partition("?token=")[2]

    first, file = token(tmp_path), tmp_path / "batchq/dashboard-token"
    assert token(tmp_path) == first == file.read_text()
    assert file.stat().st_mode & 0o777 == 0o600
    # No folder can be created below a file, as in a container that is read-only.
    assert token(file) not in ("", first)


def test_token_of_a_read_only_dashboard_does_not_open_a_writable_one(app, tmp_path):
    with serving(tmp_path, "dashboard") as writable, serving(tmp_path, "dashboard", "--read-only") as read_only:
        origin, token = writable.partition("?")[0], read_only.partition("?")[2]
        assert [get(url).status_code for url in (read_only, writable, f"{origin}?{token}")] == [200, 200, 403]
        assert get(f"{read_only.partition('?')[0]}?{writable.partition('?')[2]}").status_code == 200


@pytest.mark.slow_variants("nginx$")
@pytest.mark.parametrize("path", ["", "/", "/jobs/"], ids=["direct", "nginx", "nginx with a prefix"])
def test_browser_signs_in_with_the_printed_address(app, tmp_path, page, path):
    with serving(tmp_path, "dashboard") as address, nginx(tmp_path, bare_proxy(address, path or "/")) as proxy:
        origin, token = address.split("/?token=")
        base = proxy + path if path else f"{origin}/"
        assert page.request.get(base).status == 403
        assert page.goto(f"{base}?token={token}").status == 200
        assert page.url == base
        page.goto(f"{base}{JOB[1:]}&token={token}")
        assert page.url == base + JOB[1:]
        assert "ada@example.org" in page.content()
        assert token not in page.content() + page.evaluate("document.cookie")
        page.goto(base)
        page.get_by_role("button", name="Pause", exact=True).click()
        until(lambda: page.wait_for_timeout(10) or app.store.stats("default").paused, "the queue is paused")
        page.goto("about:blank")
