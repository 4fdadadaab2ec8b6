"""Workflows with real pools and the command line."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from batchq import App
from batchq.cli.workflows import workflow, workflows
from tests.support.pools import on_redis, on_spool, rig

__all__ = ["rig"]

APP = """
@app.job(backoff=fixed(0), threads=True)
def part(n):
    if n % 1000 == 999 and current_job().attempt == 1:
        raise ValueError("the first attempt fails")
    return n

@app.job(queue="joins")
async def is_ordered(parts):
    if not os.path.exists("fixed"):
        raise Dead("not \\x1b[2J fixed")
    return app.current_workflow().add(part, parts == list(range(len(parts))) and len(parts))
"""


@on_redis
def test_pool_joins_ten_thousand_steps_in_order(rig):
    rig.app(APP)
    rig.release("fixed")
    with App(rig.url, prefix=rig.prefix, fallback=None) as app:
        with app.workflow() as flow:
            joined = flow.add("is_ordered", [flow.add("part", n) for n in range(10_000)])
        rig.start()
        assert asyncio.run(joined.aresult()) == 10_000
    assert (rig.stats().totals["enqueued"], rig.stats().totals["retried"]) == (10_002, 10)


@on_spool
@pytest.mark.smoke
def test_commands_show_resume_and_cancel(rig):
    def run(command, *args):
        done = CliRunner().invoke(command, [*args, "--url", rig.url], standalone_mode=False)
        return done.exception or done.return_value, done.stdout

    rig.app(APP)
    with App(rig.url) as app:
        flows = [app.workflow("old"), app.workflow("new")]
        for flow in flows:
            with flow:
                flow.add(app.call("is_ordered").options(queue="joins"), [flow.add("part", n) for n in range(3)])
    old, new = (flow.id for flow in flows)
    rig.run_burst()

    assert run(workflows)[1].splitlines()[1].split()[:7] == [new, "new", "default", "failed", "4", "3", "1"]
    code, text = run(workflow, new, "--watch")
    assert (code, text.splitlines()[4].split()) == (1, ["3", "is_ordered", "joins", "failed", "0-2"])
    assert f"is_ordered ({new}.3): Dead: not \\x1b[2J fixed" in text
    shown = json.loads(run(workflow, new, "--json", "--limit", "1")[1])
    assert [one["after"] for one in shown["steps"] + shown["failures"]] == [[], [0, 1, 2]]
    for args in (["no such id"], [new, "--cancel", "--state", "x"], [new, "--cancel", "--resume"]):
        assert isinstance(run(workflow, *args)[0], Exception)

    rig.release("fixed")
    rig.start("--concurrency", "4")
    assert run(workflow, old, "--cancel")[0] == 0
    code, text = run(workflow, new, "--resume", "--watch", "--every", "100ms")
    assert (code, "(added by 3)" in text) == (0, True)
    states = [json.loads(line)["state"] for line in run(workflows, "--json")[1].splitlines()]
    assert states == ["completed", "cancelled"]
