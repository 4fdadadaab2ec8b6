"""Write the data that needs 0.18.0: the imports of a plain App, which pass text, and one with excluded rows."""

import os
from pathlib import Path

from tests.support.waiting import until

from .deployment import Deployment

START = ("start", "tasks_0_18:app", "-n", "1", "--sweep", "50ms", "--burst", "-q")
DAILY = ["1,false,1.50", "2,true,2.50"]
#: The first chunk has 480 rows. A conversion rejects every tenth row, which would shift the chunks.
HOURLY = [f"{number},false,{'1.25' if number % 10 else 'none'}" for number in range(1000, 1490)]
REPORT = ["11,false,1.50", "12,true,2.50", "Total,,4.00"]
EXCLUDE = ("--exclude-rows", "number=Total")


def import_command(deployment, name, rows):
    """Write an export, and return the command that imports it."""
    (deployment.folder / f"{name}.csv").write_text("\n".join(["number,paid,total", *rows, ""]))
    options = ("--app", "tasks_0_18:app", "--job", "book", "-q", name, "--state-dir", "queue.corrections")
    return ("import", f"{name}.csv", "--name", name, "--only-changed", *options)


def main():
    from tasks_0_18 import app

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    deployment.cli(*import_command(deployment, "by-order", DAILY))
    deployment.cli(*import_command(deployment, "by-report", REPORT), *EXCLUDE)
    with deployment.running(*import_command(deployment, "by-line", HOURLY), "--max-pending", "480"):
        until(lambda: len(list(app.jobs(queue="by-line"))) == 480, "the first chunk is enqueued")
    # Their runs would double the size of the snapshot.
    deployment.env["BATCHQ_HISTORY"] = "off"
    deployment.cli(*START, "by-line")
    Path("expected.json").write_text("{}")


if __name__ == "__main__":
    main()
