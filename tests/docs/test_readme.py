"""The README's table of everyday calls, and the commits by which users install a release."""

import asyncio
import re

import pytest

import batchq
from tests.compat.deployment import RELEASES
from tests.docs.pages import ROOT, blocks

README = ROOT / "README.md"


def everyday_calls():
    """Return the table's Python code. `test_docs.py` checks its commands."""
    section = README.read_text("utf-8").partition("## Everyday calls")[2].partition("\n## ")[0]
    table = "".join(line for line in section.splitlines() if line.startswith("|"))
    spans = re.findall(r"`([^`]+)`", table)
    return [code for code in spans if not code.startswith("batchq ")]


def test_everyday_calls_work_with_the_first_example(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = {"batchq": batchq, "email": "ada@example.org"}
    exec(next(blocks(README, "python")).text, names)
    app, welcome = names["app"], names["welcome"]
    names["report"] = app.job(name="report")(lambda: None)
    *calls, own_test = everyday_calls()
    exec(own_test, names)
    with app.testing() as jobs:
        names["ref"] = welcome.enqueue("grace@example.org")
        jobs.run_pending()
        jobs.advance(10)
        jobs.run_pending()
        for number, code in enumerate(calls):
            if code.startswith("raise "):
                with pytest.raises((batchq.Dead, batchq.Retry)):
                    exec(code, names)
            elif code.startswith("await "):
                asyncio.run(eval(code.removeprefix("await "), names))
            elif code.startswith("@app.job"):
                exec(f"{code}\ndef handler_{number}(): ...", names)
            else:
                exec(code, names)
        counts = app.stats()["queues"]["default"]["counts"]
        assert (counts["pending"], counts["delayed"], len(app.registry.schedules)) == (2, 1, 1)


def test_changelog_names_the_released_commits():
    named = dict(re.findall(r"^## (\S+) \(commit (\w+)\)$", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.M))
    assert tuple(reversed(named.values())) == RELEASES
