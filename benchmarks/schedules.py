"""With 1,000 schedules, how late are ticks, and how much CPU does an idle master use?

Lateness is a job's enqueue time minus its tick, both by the store's clock. All schedules tick at the same instant,
every two seconds, which is the worst case. The idle master has as many different yearly schedules. It refreshes their
records every 30 seconds, so measure it for at least that long.
"""

import argparse
import os
import time
from collections.abc import Callable

import rig

from batchq import App, current_job
from batchq.features.schedules.queries import list_schedules

#: Tells the pool, which imports this module, "<count> <cron expression>".
PLAN = "BATCHQ__SCHEDULES"

app = App()


@app.job(result=True)
def lateness_ms() -> float:
    job = current_job()
    assert job.scheduled_at is not None
    return job.enqueued_ms - job.scheduled_at.timestamp() * 1000


_count, _, _cron = os.environ.get(PLAN, "0").partition(" ")
for _n in range(int(_count)):
    app.schedule(lateness_ms, name=f"s{_n}", cron=_cron.format(minute=_n % 60, hour=_n // 60 % 24))


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    app.configure({"url": (url := new_url())})
    os.environ[PLAN] = f"{args.schedules} */2 * * * * *"
    with rig.workers(url, 1, app, module="schedules"):
        runs = args.schedules * args.ticks
        rig.wait_until(lambda: app.store.stats("default").totals["completed"] >= runs, "all ticks", look_s=0.2)
    late = [job.result for job in app.jobs(state="completed")]
    cells = (f"p{share * 100:.0f} {rig.percentile(late, share):.0f} ms" for share in (0.5, 0.99))
    rig.row(store, f"lateness, {args.schedules} at once", *cells)

    app.configure({"url": (url := new_url())})
    os.environ[PLAN] = f"{args.schedules} {{minute}} {{hour}} 1 {(time.gmtime().tm_mon + 5) % 12 + 1} *"
    with rig.workers(url, 1, app, module="schedules") as master:
        rig.wait_until(lambda: len(list_schedules(app.store)) == args.schedules, "all schedules", look_s=0.2)
        before = rig.cpu_s(master)
        time.sleep(args.seconds)
        used = rig.cpu_s(master) - before
    app.close()
    rig.row(store, f"idle master, {args.schedules} schedules", f"{100 * used / args.seconds:.2f} % of a core")


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        schedules=rig.Option(1000, 20, "N", "the number of schedules"),
        ticks=rig.Option(5, 1, "N", "ticks per schedule"),
        seconds=rig.Option(31.0, 0.2, "S", "how long the idle master is measured"),
    )
