"""Write the data that needs 0.7.0 or later: packs in each state, and imports of one name by several owners."""

import json
import os
from pathlib import Path

from .deployment import Deployment

START = ("start", "tasks_0_7:app", "-n", "1", "--sweep", "50ms", "--max-crashes", "1", "--burst", "-q")
#: One of north's rows dies as a job of its own. Its second pack dies after it has saved two rows. South's packs wait.
LABELS = {"north": ["a", "b", "c", "bad", "d", "e", "bad", "crash"], "south": ["a", "b", "c", "d", "e"]}


def import_rows(deployment, tenant, labels, *options):
    (deployment.folder / f"by-{tenant}.csv").write_text("\n".join(["label", *labels, ""]))
    owner = ("--name", "by-owner", "--group", tenant, "--metadata", json.dumps({"tenant": tenant}))
    target = ("--app", "tasks_0_7:app", "--job", "load_rows", "-q", tenant, "--pack", "--on-complete", "loaded")
    deployment.cli("import", f"by-{tenant}.csv", *owner, *target, "--state-dir", "queue.corrections", *options)


def main():
    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    Path("hold").touch()
    for tenant, labels in LABELS.items():
        import_rows(deployment, tenant, labels)
    deployment.cli(*START, "north")
    Path("expected.json").write_text(json.dumps({"runs": deployment.runs()}))


if __name__ == "__main__":
    main()
