"""How long do mails and webhooks wait beside long jobs, in one pool, in three, and with dedicated workers?

Each layout has eight workers. Ten long jobs and an import of 5,000 rows are enqueued first. Then 20 mails with a high
priority follow, each with three deliveries to healthy receivers and one to a slow receiver. Memory is the PSS of all
processes, or their USS on macOS. The app loads Django with `--models` models, so that it has the size of a real site.
"""

import argparse
import json
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import psutil

from operations import mixed_work as work
from support import rig

REPORTS, ROWS, MAILS, HEALTHY = 10, 5000, 20, ("a", "b", "c")


class Pool(NamedTuple):
    processes: int
    queue: str | None = None
    flags: str = ""


LAYOUTS = {
    "one plain pool": [Pool(8, None, "--dedicated none")],
    "three pools": [Pool(6, "default"), Pool(1, "mail"), Pool(1, "webhooks", "--concurrency 200")],
    "dedicated": [Pool(6, None, "--dedicated mail --dedicated webhooks:concurrency=200")],
}


class Figures(NamedTuple):
    """The longest waits in milliseconds, and the memory in MiB."""

    mail_ms: float
    delivery_ms: float
    memory_mib: float


@contextmanager
def receiver(slow_s: float, waits: list[float]) -> Iterator[str]:
    """Yield the URL of a server that records the waits of deliveries, except those to /slow."""

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.path == "/slow":
                time.sleep(slow_s)
            else:
                waits.append(time.time() - event["sent_at"])
            # The pool may have stopped.
            with suppress(OSError):
                self.send_response(204)
                self.end_headers()

        def log_message(self, *args: object) -> None:
            """Print nothing."""

    class Server(ThreadingHTTPServer):
        request_queue_size = 200

    with Server(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def noted(out: Path, name: str) -> list[float]:
    lines = (line.split() for line in out.read_text().rpartition("\n")[0].splitlines())
    return [float(number) for kind, number in lines if kind == name]


def send_work(folder: Path, base: str, seconds: float) -> None:
    rows = folder / "rows.csv"
    rows.write_text("number\n" + "".join(f"{number}\n" for number in range(ROWS)))
    work.report.enqueue_many([(seconds,)] * REPORTS)
    work.app.import_file(rows, work.save, state_dir=folder / "imports")
    for _ in range(MAILS):
        work.mail.options(priority=10).enqueue(time.time())
        for path in ("slow", *HEALTHY):
            work.deliver.enqueue(f"{base}/{path}", {"sent_at": time.time()})
        time.sleep(seconds / MAILS)


def memory_mib(masters: list[psutil.Process]) -> float:
    usages = [one.memory_full_info() for master in masters for one in (master, *master.children(recursive=True))]
    return float(sum(getattr(usage, "pss", usage.uss) for usage in usages)) / (1 << 20)


def run(url: str, pools: list[Pool], seconds: float) -> Figures:
    deliveries: list[float] = []
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        out = folder / "out"
        out.touch()
        app = stack.enter_context(work.app)
        app.configure({"url": url})
        base = stack.enter_context(receiver(seconds / 2, deliveries))
        masters = []
        for processes, queue, flags in pools:
            args = ["--shutdown-timeout", "1s", *flags.split()]
            pool = rig.workers(url, processes, app, out, module="operations.mixed_work", queue=queue, args=args)
            masters.append(stack.enter_context(pool))
        rig.wait_until(lambda: all(app.store.leases(name).ends for name in ("mail", "webhooks")), "all workers are up")
        send_work(folder, base, seconds)

        def progress() -> tuple[float, ...]:
            return len(noted(out, "report")), sum(noted(out, "rows")), len(noted(out, "mail")), len(deliveries)

        rig.wait_until(lambda: progress() == (REPORTS, ROWS, MAILS, MAILS * len(HEALTHY)), "all has run", look_s=0.1)
        return Figures(1000 * max(noted(out, "mail")), 1000 * max(deliveries), memory_mib(masters))


def measure(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
    os.environ["BATCHQ__MODELS"] = str(args.models)
    runs: dict[str, list[Figures]] = {name: [] for name in LAYOUTS}
    for _ in range(args.repeat):
        for name, pools in LAYOUTS.items():
            runs[name].append(run(new_url(), pools, args.seconds))
    three_pools_mib = statistics.median(one.memory_mib for one in runs["three pools"])
    for name, figures in runs.items():
        mails, deliveries, memory = zip(*figures, strict=True)
        mib = statistics.median(memory)
        share = f"{mib:.0f} MiB, {mib / three_pools_mib:.2f}x of three pools"
        rig.row(store, name, f"mail {longest(mails)}", f"delivery {longest(deliveries)}", share)


def longest(waits_ms: tuple[float, ...]) -> str:
    return f"{statistics.median(waits_ms):,.0f} ms ({min(waits_ms):,.0f}-{max(waits_ms):,.0f})"


if __name__ == "__main__":
    rig.main(
        __doc__,
        measure,
        seconds=rig.Option(10.0, 0.5, "S", "the duration of a long job; the slow receiver takes half of it"),
        models=rig.Option(300, 0, "N", "Django models in the app; 0 needs no Django"),
    )
