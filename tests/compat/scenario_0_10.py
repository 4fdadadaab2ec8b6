"""Write the data that needs 0.10.0 or later: gaps between woken jobs, and emptied lists of earlier imports."""

import os
from pathlib import Path

from tests.support.waiting import until

from .deployment import Deployment, enqueue
from .scenario_0_9 import WOKEN, import_export

START = ("start", "tasks_0_10:app", "-n", "1", "--sweep", "50ms", "-q")
#: The jobs of each handler for each entry of WOKEN. A long list leaves gaps, and the short ones fill them.
LISTS = {"follow_circuit": 12, "wake_early": 2, "wake_late": 2}
#: The second export writes the first list, and the fourth empties it.
EXPORTS = 4


def write_woken_jobs(app, deployment):
    """Leave a long list with its first gaps filled, and a short list that still waits."""
    for handler, count in LISTS.items():
        app.open_circuit(handler, "woken", 86_400)
        for name, options in WOKEN.items():
            for number in range(count):
                enqueue(app, handler, f"{name}-{handler}-{number}", **options)
    total = sum(LISTS.values()) * len(WOKEN)
    with deployment.running(*START, "woken") as master:
        until(lambda: sum(one.waiting for one in app.limits("woken")) == total, "the jobs wait")
        master.terminate()
        master.wait()
    deployment.cli("limits", "close", "woken", "follow_circuit")
    deployment.cli("limits", "close", "woken", "wake_early")
    assert app.store.stats("woken").counts["pending"] == total - LISTS["wake_late"] * len(WOKEN)


def main():
    from tasks_0_10 import app

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    for number in range(EXPORTS):
        import_export(deployment, number)
        deployment.cli(*START, "by-hour", "--burst")
    write_woken_jobs(app, deployment)
    Path("expected.json").write_text("{}")


if __name__ == "__main__":
    main()
