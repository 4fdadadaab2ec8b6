"""Write the data that needs 0.20.0: a feed with a dead row and a pack, Django's outbox, unique keys and enums."""

import os
from pathlib import Path

from .deployment import Deployment

START = ("start", "tasks_0_20:app", "-n", "1", "--sweep", "50ms", "--burst", "-q")
MONDAY = {"tea": "3.50", "bad": "1.00", "jam": "2.10", "rye": "1.80", "oat": "1.20"}
TUESDAY = {"tea": "3.90", "bad": "1.10", "rye": "1.80", "oat": "1.25", "fig": "4.00"}


def import_command(deployment, name, prices):
    """Write an export, and return the command that imports it as the next file of a feed."""
    (deployment.folder / f"{name}.csv").write_text("sku,price\n" + "".join(f"{a},{b}\n" for a, b in prices.items()))
    options = ("--app", "tasks_0_20:app", "--job", "save", "--state-dir", "queue.corrections", "--pack")
    return ("import", f"{name}.csv", "--name", name, "--key", "sku", "--on-removed", "delete", *options)


def main():
    from tasks_0_20 import Plan, Search, app, sync, upgrade

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    deployment.env["BATCHQ_HISTORY"] = "off"
    Path("hold").touch()
    deployment.cli(*import_command(deployment, "by-price", MONDAY))
    deployment.cli(*START, "by-price")
    assert len(list(app.jobs(queue="by-price", state="dead"))) == 1
    deployment.cli(*import_command(deployment, "by-cost", MONDAY))
    deployment.cli(*START, "by-price")
    # The removal and the pack of this file still wait.
    deployment.cli(*import_command(deployment, "by-cost", TUESDAY))

    sync.enqueue(7)
    sync.enqueue(8, Search("tea", {"green"}), full=True)
    upgrade.options(job_id="upgrade").enqueue(Plan.PRO)

    deployment.python("manage_0_20.py", "migrate")
    deployment.python("manage_0_20.py", "crash")
    Path("expected.json").write_text("{}")


if __name__ == "__main__":
    main()
