"""Fixtures for Chromium."""

import re
import shutil

import pytest

from tests.support.dependencies import require, unavailable

OFFLINE = [f"--disable-{name}" for name in ("gpu", "quic", "background-networking", "component-update", "sync")]


@pytest.fixture(scope="module")
def browser(starts_processes):
    """Module scope, because Playwright keeps an event loop running, which breaks `asyncio.run` in other tests."""
    require("playwright")
    from playwright.sync_api import sync_playwright

    path = shutil.which("chromium") or shutil.which("chromium-browser") or unavailable("Chromium is not on PATH")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=[*OFFLINE, "--no-first-run"])
        yield browser
        browser.close()


@pytest.fixture
def page(browser):
    """Fails on script errors, policy violations, missing assets and requests to other hosts."""
    page, problems = browser.new_page(), []
    page.set_default_timeout(90_000)
    page.on("pageerror", lambda error: problems.append(str(error)))

    def check_console(message):
        if re.search("Security Policy|404|500", message.text):
            problems.append(f"{message.text} at {message.location['url']}")

    page.on("console", check_console)
    page.on("request", lambda request: "127.0.0.1:" in request.url or problems.append(request.url))
    yield page
    page.close()
    assert not problems, "\n".join(["The browser has reported:", *problems])
