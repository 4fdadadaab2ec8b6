"""Write the data that needs 0.9.0 or later: woken jobs, failed workflows that are kept, and exports with dead rows."""

import json
import os
from pathlib import Path

from tests.support.waiting import until

from .deployment import Deployment, enqueue
from .scenario_0_5 import import_command

START = ("start", "tasks_0_9:app", "-n", "1", "--sweep", "50ms", "-q")
#: Together, these are more jobs than a limiter wakes at once.
WOKEN = {"plain": {}, "grouped": {"group": "north"}, "urgent": {"priority": 5}}
EACH = 40
EXPORTS = 3


def import_export(deployment, number):
    """Import a file with one row that never changes, and one that changes and dies."""
    command = import_command(deployment, "by-hour", ["bolt,7", f"unknown,{number}"])
    return deployment.json(*command, "--only-changed")[-1]


def write_woken_jobs(app, deployment):
    app.open_circuit("follow_circuit", "woken", 86_400)
    for name, options in WOKEN.items():
        for number in range(EACH):
            enqueue(app, "follow_circuit", f"{name}-{number}", **options)
    with deployment.running(*START, "woken") as master:
        until(lambda: sum(one.waiting for one in app.limits("woken")) == EACH * len(WOKEN), "the jobs wait")
        master.terminate()
        master.wait()
    deployment.cli("limits", "close", "woken", "follow_circuit")
    assert app.store.stats("woken").counts["pending"] == 100


def main():
    from tasks import die_while_held, record
    from tasks_0_9 import app

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    Path("hold").touch()
    workflows = {}
    for name, options in {"kept": {}, "expiring": {"keep": "7d"}}.items():
        with app.workflow(name, **options) as flow:
            first = flow.add(die_while_held, f"{name}-first")
            flow.add(record, f"{name}-second").after(first)
        workflows[name] = flow.id
    for number in range(EXPORTS):
        import_export(deployment, number)
        deployment.cli(*START, "by-hour,default", "--burst")
    write_woken_jobs(app, deployment)
    Path("expected.json").write_text(json.dumps({"workflows": workflows}))


if __name__ == "__main__":
    main()
