"""Write the data that needs 0.16.0 or later: converted imports, one finished and one interrupted."""

import os
from pathlib import Path

from tests.support.waiting import until

from .deployment import Deployment

START = ("start", "tasks_0_16:app", "-n", "1", "--sweep", "50ms", "--burst", "-q")
#: Only the first row shows that the file has decimal commas, and that its dates begin with the day.
DAILY = ["007;8,50;31.01.2026;first", "008;1.200;03.04.2026;"]
#: The first chunk has 480 rows.
HOURLY = [f"{number:04};{number},50;31.01.2026;" for number in range(490)]


def import_command(deployment, name, rows):
    """Write an export, and return the command that imports it."""
    (deployment.folder / f"{name}.csv").write_text("\n".join(["code;total;due;note", *rows, ""]))
    options = ("--app", "tasks_0_16:app", "--job", "bill", "-q", name, "--state-dir", "queue.corrections")
    return ("import", f"{name}.csv", "--name", name, "--only-changed", *options)


def main():
    from tasks_0_16 import app

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    deployment.cli(*import_command(deployment, "by-bill", DAILY))
    with deployment.running(*import_command(deployment, "by-shift", HOURLY), "--max-pending", "480"):
        until(lambda: len(list(app.jobs(queue="by-shift"))) == 480, "the first chunk is enqueued")
    # Their runs would double the size of the snapshot.
    deployment.env["BATCHQ_HISTORY"] = "off"
    deployment.cli(*START, "by-shift")
    Path("expected.json").write_text("{}")


if __name__ == "__main__":
    main()
