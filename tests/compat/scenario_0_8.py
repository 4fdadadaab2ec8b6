"""Write jobs that wait behind each kind of limit, with and without a priority or a group, under 0.8.0 or later."""

import json
import os
from pathlib import Path

from tests.support.waiting import until

from .deployment import Deployment, enqueue

QUEUES = ("limits", "rated_queue")
START = ("start", "tasks_0_8:app", "--sweep", "50ms", "-q", ",".join(QUEUES))
#: The handlers whose first job uses up their limit, and the queue of each.
USED_UP = {
    **dict.fromkeys(("by_rate", "by_key", "by_cost", "by_second_limit", "by_override", "by_lock"), "limits"),
    "by_queue": "rated_queue",
}
HANDLERS = USED_UP | {"by_breaker": "limits"}
WAITING = {"plain": {}, "grouped": {"group": "north"}, "urgent": {"priority": 5}}


def count_waiting(app):
    return {limiter.name: limiter.waiting for queue in QUEUES for limiter in app.limits(queue) if limiter.waiting}


def main():
    from tasks_0_8 import app

    deployment = Deployment(Path.cwd(), os.environ["BATCHQ_URL"])
    Path("hold").touch()
    for handler, queue in USED_UP.items():
        enqueue(app, handler, f"{handler}-first", queue=queue)
    app.open_circuit("by_breaker", "limits", 86_400)
    app.set_limit("by_override", queue="limits", rate="1/d")
    with deployment.running(*START, "-n", "2"):
        until(Path("by_lock-first.started").exists, "the lock is taken")
        until(lambda: len(deployment.runs()) == len(USED_UP) - 1, "the rates are used up")
        for handler, queue in HANDLERS.items():
            for name, options in WAITING.items():
                enqueue(app, handler, f"{handler}-{name}", queue=queue, **options)
        until(lambda: sum(count_waiting(app).values()) == len(HANDLERS) * len(WAITING), "the other jobs wait")
    Path("expected.json").write_text(json.dumps({"runs": deployment.runs(), "waiting": count_waiting(app)}))


if __name__ == "__main__":
    main()
