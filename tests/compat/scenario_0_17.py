"""Write the data that needs 0.17.0 or later: imports with its conversion, and the report of dedicated workers."""

import json
import os
from pathlib import Path

from tests.support.waiting import until

from .deployment import Deployment
from .snapshot import AGE_MS

START = ("start", "tasks_0_17:app", "-n", "1", "--sweep", "50ms", "--burst", "-q")
MAILS = "mails:processes=2:concurrency=3"
DEDICATED = ("start", "tasks_0_17:app", "-n", "1", "-q", "default,mails", "--dedicated", MAILS)
#: The third row dies, and the fourth is rejected.
DAILY = ["007;19,90;8,50;first", "008;2.500;$-;", "009;2.500;1,25;closed", "010;3,5;free;"]
#: The first chunk has 480 rows. The conversion of 0.16 rejects every tenth row, which would shift the chunks.
HOURLY = [f"{number:04};{number},50;{'1,25' if number % 10 else '$-'};" for number in range(490)]


def import_command(deployment, name, rows):
    """Write an export, and return the command that imports it."""
    (deployment.folder / f"{name}.csv").write_text("\n".join(["code;weight;fee;note", *rows, ""]))
    options = ("--app", "tasks_0_17:app", "--job", "ship", "-q", name, "--state-dir", "queue.corrections")
    return ("import", f"{name}.csv", "--name", name, "--only-changed", *options)


def write_report(app, deployment):
    """A report expires within a minute, so this stores it again for longer than the age of a restored snapshot."""

    def states():
        return [worker["state"] for report in app.store.masters() for worker in report["workers"]]

    with deployment.running(*DEDICATED):
        until(lambda: states() == ["idle"] * 3, "all workers are reported")
        [report] = app.store.masters()
    app.store.publish(report["id"], report, 24 * AGE_MS)


def main():
    from tasks_0_17 import app

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    deployment.cli(*import_command(deployment, "by-parcel", DAILY), codes=(1,))
    with deployment.running(*import_command(deployment, "by-truck", HOURLY), "--max-pending", "480"):
        until(lambda: len(list(app.jobs(queue="by-truck"))) == 480, "the first chunk is enqueued")
    # Their runs would double the size of the snapshot.
    deployment.env["BATCHQ_HISTORY"] = "off"
    deployment.cli(*START, "by-truck")
    deployment.cli(*import_command(deployment, "by-depot", DAILY), codes=(1,))
    deployment.cli(*START, "by-depot")
    write_report(app, deployment)
    Path("expected.json").write_text(json.dumps({"workers": deployment.json("workers")}))


if __name__ == "__main__":
    main()
