"""Each recipe runs on its own in an empty folder, and has the outcome that its page describes."""

import importlib
import json
import sys
from collections import Counter
from contextlib import ExitStack

import pytest

from batchq import App
from tests.docs.pages import DOCS, blocks
from tests.docs.reader import Page, Reader
from tests.support.dependencies import require
from tests.support.servers import free_port

PAGE = DOCS / "recipes.md"
#: Heading -> its line number.
HEADINGS = {
    line.removeprefix("## "): number
    for number, line in enumerate(PAGE.read_text("utf-8").splitlines(), 1)
    if line.startswith("## ")
}


@pytest.fixture
def follow(tmp_path, monkeypatch, starts_processes):
    """Yield a function that runs the blocks under a heading, and returns the reader."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))

    def follow(heading, replacements=None):
        start = HEADINGS[heading]
        end = min((line for line in HEADINGS.values() if line > start), default=sys.maxsize)
        reader = stack.enter_context(Reader(tmp_path, Page(), replacements or {}))
        for block in blocks(PAGE):
            if start < block.line < end:
                reader.read(block)
        return reader

    with ExitStack() as stack:
        yield follow
    for path in tmp_path.glob("*.py"):
        sys.modules.pop(path.stem, None)


def test_every_recipe_has_a_test():
    assert len(HEADINGS) == len([name for name in globals() if name.startswith("test_")]) - 1


def test_webhook_ships_its_order_once_even_if_it_is_early_or_repeated(follow, capsys):
    require("starlette", "uvicorn")
    reader = follow("Signal a job from a webhook", {"8080": str(free_port())})
    assert reader.outputs["batchq start -n 1 --burst"] == "Shipped order 7 after evt_1.\n"

    orders, body = importlib.import_module("orders"), '{"id": "evt_2", "order": 8}'
    with orders.app.testing() as jobs:
        orders.payment_event.enqueue(body, {})
        jobs.run_for(20 * 60)
        orders.fulfil.options(job_id="order-8").enqueue(8)
        jobs.run_for(3600)
        orders.payment_event.enqueue(body, {})
        jobs.run_pending()
    assert capsys.readouterr().out == "Shipped order 8 after evt_2.\n"


def test_progress_bar_is_full_when_the_job_has_completed(follow):
    reader = follow("Show a progress bar")
    assert reader.outputs["python watch.py"].splitlines()[-1] == f"[{'#' * 20}] completed"
    assert importlib.import_module("exports").export_status("unknown") == {"state": "gone", "percent": 0}


def test_each_account_is_billed_once_although_the_scheduled_job_is_retried(follow, capsys):
    # The first attempt fails after it has enqueued two jobs.
    follow("Run a nightly job for every account", {"[1, 2, 3]": "[1, 2, 3 if current_job().attempt > 1 else object()]"})
    assert capsys.readouterr().out.splitlines() == [f"Billed account {n} for 2026-01-01." for n in (1, 2, 3)]


def test_only_committed_webhooks_arrive_and_a_retry_keeps_their_order(follow, tmp_path):
    require("sqlalchemy", "aiohttp")
    shorter_backoff = {"ordered=True,": "ordered=True, backoff=[0.2],"}
    reader = follow("Send webhooks in order", {"8080": str(free_port()), **shorter_backoff})
    received = [json.loads(line) for line in reader.outputs["cat received.txt"].splitlines()]
    assert received == [{"order": "A7", "status": "paid"}, {"order": "A7", "status": "shipped"}]
    with App(spool=str(tmp_path / "var" / "shop")) as app:
        assert Counter(run.outcome for run in app.runs()) == {"retried": 1, "completed": 2}
