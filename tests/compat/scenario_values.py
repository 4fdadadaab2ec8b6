"""Write the data of a snapshot in which values have the key "$batchq". `generate` runs this under each release."""

import json
import os
from pathlib import Path

from .deployment import Deployment


def main():
    from value_tasks import CALLS, HANDLERS, NAN, NESTED, app

    def enqueue_all(state):
        for name, (_, args) in CALLS.items():
            HANDLERS[name].options(job_id=f"{state}-{name}").enqueue(*args)

    Path("hold").touch()
    expected = {"handlers": list(CALLS)}
    enqueue_all("completed")
    app.enqueue("resumed", job_id="resumed")
    with app.workflow() as flow:
        first = flow.add(HANDLERS["plain"], NAN)
        second = flow.add(app.call("record").options(queue="last"), "workflow", NESTED).after(first)
        flow.add(app.call("record").options(queue="last"), "workflow", [first, second])
    expected["workflow"] = flow.id
    app.enqueue("stepped", job_id="stepped").signal("received", NAN)
    app.ref("stepped").signal("unreceived", NESTED)
    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    deployment.cli("start", "value_tasks:app", "-n", "1", "-q", "default", "--burst=ready")
    enqueue_all("pending")
    HANDLERS["plain"].options(job_id="keyword").enqueue(value=NAN)
    app.save_schedule(HANDLERS["dated"], name="dated", cron="@yearly", args=CALLS["dated"][1])
    app.pause_schedule("dated")
    Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    main()
