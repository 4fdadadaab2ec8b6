"""Does an hour of mixed work with kills lose nothing, and do memory and storage stay flat?

The stores run side by side. Each has a producer and four pools (see POOLS), and runs the jobs of soak_work.py.
Retention times are short (see SETTINGS), so that storage reaches its steady size in minutes. The medians of the second
and the last sixth of the run are compared. The exit code is 1 if anything is lost, wrong or unfinished, or if a
process ends that was not killed. Growth is only reported.
"""

import argparse
import contextlib
import fcntl
import json
import os
import random
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from batchq import App
from batchq.core.formats.schedule import ScheduleRecord, parse_record
from batchq.features.schedules.queries import pause_schedule
from operations.soak_work import KEEP_S, QUEUES
from support import rig

SETTINGS = {
    **dict.fromkeys(("remember", "result_keep", "dead_keep"), f"{KEEP_S}s"),
    "mark_ttl": "2m",
    "lease": "10s",
    # No job may die because the kills happened to hit it several times.
    **dict.fromkeys(("max_attempts", "max_crashes", "max_lost"), "100"),
    # On a slow machine, wait for Redis instead of spooling.
    **dict.fromkeys(("enqueue_timeout", "socket_timeout"), "60s"),
    "fallback": "false",
}
PLAIN, ASYNC = ("-q", "plain"), ("-q", "async", "-c", "4", "--threads")
#: Name -> arguments. Nothing in the first two is killed. The third loses workers, and the fourth also its master.
POOLS = {"sync": PLAIN, "async": ASYNC, "supervising": PLAIN, "restarted": ASYNC}
WORKER_KILL_S, MASTER_KILL_S, SAMPLE_S = 10.0, 150.0, 10.0
#: Keys and tables that have a fixed capacity, which takes longer than a run to fill.
BOUNDED = {"history": "648 samples per queue", "traces": "shared error texts", "traced": "index of traces"}
MIB = 1 << 20

Sample = dict[str, float]


class Line(NamedTuple):
    """A line that soak_work.py recorded."""

    kind: str
    id: str
    at: float
    detail: str


class Soak:
    """The processes and measurements of one store."""

    def __init__(self, store: str, url: str, folder: Path) -> None:
        self.store, self.url, self.folder = store, url, folder
        self.app = App(url, fallback=None, socket_timeout=60)
        self.redis = rig.client(url) if store == "redis" else None
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.samples: list[Sample] = []
        self.kills: Counter[str] = Counter()
        self.faults: list[str] = []
        self.schedules: dict[str, ScheduleRecord] = {}
        self.lasting: dict[str, psutil.Process] = {}

    def spawn(self, name: str, *arguments: str) -> None:
        settings = {f"BATCHQ_{key.upper()}": value for key, value in (SETTINGS | {"url": self.url}).items()}
        environment = os.environ | settings | dict.fromkeys(("BATCHQ__SOAK", "TMPDIR"), str(self.folder))
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=rig.ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def start_pool(self, name: str) -> None:
        # With a pid file, the next master recovers the jobs at once. Without one, they wait for the lease to expire.
        pid_file = ("--pid-file", str(self.folder / f"{name}.pid")) if self.kills["master"] % 4 < 2 else ()
        options = ("-n", "1", "--log-format", "json", "--log-level", "warning", *pid_file, *POOLS[name])
        self.spawn(name, "-m", "batchq", "start", *options, "operations.soak_work:app")

    def workers(self, name: str) -> list[psutil.Process]:
        """Return the live workers that this pool's master has reported."""
        master = self.processes[name].pid
        reported = {w["pid"] for m in self.app.store.masters() if m["pid"] == master for w in m["workers"]}
        return [child for child in psutil.Process(master).children() if child.pid in reported]

    def start(self, pause_s: float) -> None:
        """Wait for the pools, then start the producer."""
        rig.wait_until(lambda: all(map(self.workers, POOLS)), "every pool has a worker", look_s=0.1)
        self.spawn("producer", "-m", "operations.soak_work", str(pause_s))
        self.lasting = {
            "producer": psutil.Process(self.processes["producer"].pid),
            **{f"{name} master": psutil.Process(self.processes[name].pid) for name in POOLS if name != "restarted"},
            **{f"{name} worker": self.workers(name)[0] for name in ("sync", "async")},
        }

    def kill_workers(self) -> None:
        for worker in self.workers("supervising") + self.workers("restarted"):
            with contextlib.suppress(psutil.NoSuchProcess):
                worker.kill()
                self.kills["worker"] += 1

    def kill_master(self) -> None:
        self.processes["restarted"].kill()
        self.processes["restarted"].wait()
        self.kills["master"] += 1
        self.start_pool("restarted")

    def sample(self) -> None:
        """Record memory and storage. Raises RuntimeError if a process has ended that was not killed."""
        ended = [name for name, process in self.processes.items() if process.poll() is not None]
        ended += [role for role, process in self.lasting.items() if not process.is_running()]
        if ended:
            log = (self.folder / f"{ended[0].split()[0]}.log").read_text()[-4000:]
            raise RuntimeError(f"{self.store}: ended unexpectedly: {', '.join(ended)}\n{log}")
        sample: Sample = {f"{role}, MiB": memory_mib(p) for role, p in self.lasting.items()}
        sample["open files of these processes"] = sum(p.num_fds() for p in self.lasting.values())
        sample["threads of these processes"] = sum(p.num_threads() for p in self.lasting.values())
        sizes, entries = measure_redis(self.redis) if self.redis else measure_spool(Path(self.url.partition(":")[2]))
        sample |= sizes
        sample["entries, except bounded ones"] = sum(n for name, n in entries.items() if name not in BOUNDED)
        self.samples.append(sample | {f"entries in {name}": n for name, n in entries.items()})

    def read_schedules(self) -> dict[str, ScheduleRecord]:
        parsed = {name: parse_record(data) for name, data in self.app.store.schedules("plain").items()}
        return {name: record for name, record in parsed.items() if record}

    def stop_input(self) -> None:
        (self.folder / "stop").touch()
        if self.processes["producer"].wait(rig.DEADLINE_S):
            self.faults.append(f"the producer failed: {(self.folder / 'producer.log').read_text()[-4000:]}")
        # Read them first, because ticks during a pause are not counted.
        self.schedules = self.read_schedules()
        for name in self.schedules:
            pause_schedule(self.app.store, name)

    def unfinished(self) -> int:
        """Count workflows before jobs: once they have all ended, nothing adds a job."""
        flows = sum(not flow.finished for flow in self.app.workflows())
        counts = [self.app.store.stats(queue).counts for queue in QUEUES]
        return flows + sum(count[state] for count in counts for state in ("pending", "delayed", "active"))

    def drain(self) -> None:
        """Wait for the remaining work, for as long as it makes progress."""
        fewest, since = sys.maxsize, time.monotonic()
        while left := self.unfinished():
            if left < fewest:
                fewest, since = left, time.monotonic()
            if time.monotonic() - since > rig.DEADLINE_S:
                self.faults.append(f"{left} jobs and workflows did not finish")
                return
            time.sleep(0.2)

    def close(self) -> None:
        for process in self.processes.values():
            process.terminate()
        for process in self.processes.values():
            try:
                process.wait(40)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self.app.close()

    def lines(self, file: str) -> Iterator[Line]:
        with (self.folder / file).open("a+") as lines:
            lines.seek(0)
            for kind, name, at, detail in map(str.split, lines):
                yield Line(kind, name, float(at), detail)

    def expect(self, what: str, found: int, expected: int) -> None:
        if found != expected:
            self.faults.append(f"{what}: {found:,} instead of {expected:,}")

    def report_jobs(self) -> None:
        """Match what the producer and the schedules enqueued with what the handlers and the store recorded."""
        runs: dict[str, list[Line]] = defaultdict(list)
        for line in self.lines("finished"):
            runs[line.id].append(line)
        accepted: dict[str, dict[str, Line]] = defaultdict(dict)
        for line in self.lines("accepted"):
            accepted[line.kind].setdefault(line.id, line)
        for kind, jobs in accepted.items():
            lost = [name for name in jobs if name not in runs]
            repeated = sum(len(runs.get(name, ())) > 1 for name in jobs)
            longest = max((runs[name][0].at - job.at for name, job in jobs.items() if name in runs), default=0)
            outcome = f"{len(lost)} lost, {repeated} repeated"
            rig.row(self.store, kind, f"{len(jobs):,} accepted", outcome, f"slowest {longest:.1f} s")
            self.expect(f"lost {kind} jobs {lost[:5]}", len(lost), 0)
        wrong = sum(run.detail != job.detail for job in accepted["workflow"].values() for run in runs.get(job.id, ()))
        self.expect("workflows with a wrong result", wrong, 0)
        self.expect("workflows that failed", sum(flow.state != "completed" for flow in self.app.workflows()), 0)
        self.report_ticks([lines[0].detail for lines in runs.values() if lines[0].kind == "tick"])

        totals: Counter[str] = Counter()
        for queue in QUEUES:
            totals.update(self.app.store.stats(queue).totals)
        self.expect("jobs enqueued, by the store's count", totals["enqueued"], len(runs))
        self.expect("dead jobs", totals["dead"], len(accepted["dead"]))
        self.expect("completed jobs", totals["completed"], len(runs) - len(accepted["dead"]))
        resumed = sum(runs[name][0].detail != "0" for name in accepted["checkpointed"] if name in runs)
        ends = f"{totals['completed']:,} completed, {totals['dead']:,} dead as intended"
        rig.row(self.store, "all jobs", f"{totals['enqueued']:,} enqueued", ends)
        hit = f"{totals['crashed'] + totals['lost']} jobs interrupted, {resumed} resumed from a checkpoint"
        rig.row(self.store, "killed", f"{self.kills['worker']} workers, {self.kills['master']} masters", hit)

    def report_ticks(self, ticks: list[str]) -> None:
        """`ticks` has `schedule@time` once for each scheduled job that ran."""
        self.expect("schedules", len(self.schedules), 2)
        self.expect("ticks with a second job", len(ticks) - len(set(ticks)), 0)
        for name, final in self.read_schedules().items():
            # Both schedules tick every second.
            before = self.schedules[name]
            due = before.through_ms // 1000 - before.since_ms // 1000
            self.expect(f"counted ticks of {name}", before.runs + before.missed + before.overlapped, due)
            ran = sum(tick.startswith(f"{name}@") for tick in ticks)
            self.expect(f"runs of {name}", ran, final.runs)
            skipped = f"{final.missed} missed, {final.overlapped} overlapped"
            rig.row(self.store, f"{name} schedule", f"{final.runs:,} ticks enqueued", f"{ran:,} ran", skipped)

    def report_growth(self) -> None:
        width = max(1, len(self.samples) // 6)
        windows = (self.samples[width : 2 * width] or self.samples, self.samples[-width:])
        for name in dict.fromkeys(name for sample in self.samples for name in sample):
            early, last = (rig.middle(sample.get(name, 0) for sample in window) for window in windows)
            bound = BOUNDED.get(name.removeprefix("entries in "))
            # Single keys and tables are shown only if they are bounded or have clearly grown.
            if bound or not name.startswith("entries in ") or last > 1.2 * early + 10:
                digits = 2 if "MiB" in name else 0
                change = f"{last - early:+,.{digits}f}" + (f" (bounded: {bound})" if bound else "")
                rig.row(self.store, name, f"{early:,.{digits}f} -> {last:,.{digits}f}", change)

    def report_logs(self) -> None:
        events: Counter[str] = Counter()
        for name in POOLS:
            for line in (self.folder / f"{name}.log").read_text().splitlines():
                try:
                    events[json.loads(line)["event"]] += 1
                except ValueError, KeyError, TypeError:
                    events["other lines"] += 1
        rig.row(self.store, "warnings and errors", ", ".join(f"{n:,} {e}" for e, n in events.most_common()) or "0")


def memory_mib(process: psutil.Process) -> float:
    """Return resident memory. On Linux, leave out mapped files: the kernel can evict them, which would hide growth."""
    info = process.memory_info()
    return (info.rss - getattr(info, "shared", 0)) / MIB


def measure_redis(client: Any) -> tuple[Sample, Counter[str]]:
    """Return the server's sizes, and the number of entries in each kind of key."""
    lengths = {b"hash": client.hlen, b"list": client.llen, b"set": client.scard, b"zset": client.zcard}
    entries: Counter[str] = Counter()
    for key in set(client.scan_iter(count=1000)):
        kind = next(part for part in key.decode().split(":")[1:] if not part.startswith("{"))
        entries[kind] += lengths.get(client.type(key), client.exists)(key)
    info = client.info()
    sizes = {
        "keys": client.dbsize(),
        "used_memory, MiB": info["used_memory"] / MIB,
        "clients": info["connected_clients"],
    }
    return sizes, entries


def measure_spool(spool: Path) -> tuple[Sample, Counter[str]]:
    """Return the spool's sizes, and the number of rows in each table."""
    with (spool / "gate").open() as lock:
        # The spool's format requires this lock to open and close the database.
        fcntl.flock(lock, fcntl.LOCK_EX)
        with contextlib.closing(sqlite3.connect(spool / "queue.db")) as db:
            tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
            entries = Counter({name: db.execute(f'SELECT count(*) FROM "{name}"').fetchone()[0] for name in tables})
    files: dict[str, float] = {}
    for folder, _, names in os.walk(spool):
        for path in (Path(folder, name) for name in names):
            with contextlib.suppress(FileNotFoundError):
                files[str(path.relative_to(spool))] = path.lstat().st_size / MIB
    sizes = {"files": len(files), "all files, MiB": sum(files.values())}
    return sizes | {f"{name}, MiB": files.get(name, 0) for name in ("queue.db", "queue.db-wal")}, entries


def run(soaks: list[Soak], seconds: float, samples: str) -> None:
    """Sample and kill at intervals, which shrink for a short run so that each action still happens."""

    def sample(soak: Soak) -> None:
        soak.sample()
        with Path(samples).open("a") as out:
            print(json.dumps({"store": soak.store, "s": round(time.monotonic() - began), **soak.samples[-1]}), file=out)

    intervals: dict[Callable[[Soak], None], float] = {
        sample: min(SAMPLE_S, seconds / 12),
        Soak.kill_workers: min(WORKER_KILL_S, seconds / 4),
        Soak.kill_master: min(MASTER_KILL_S, seconds / 2),
    }
    began, due = time.monotonic(), dict(intervals)
    while due[action := min(due, key=due.__getitem__)] <= seconds:
        time.sleep(max(0.0, began + due[action] - time.monotonic()))
        for soak in soaks:
            action(soak)
        # Jitter keeps the actions from always meeting the same moment of a round or a tick.
        due[action] += intervals[action] * random.uniform(0.8, 1.2)


def soak_all(args: argparse.Namespace, urls: dict[str, str]) -> None:
    print("Settings:", ", ".join(f"{key}={value}" for key, value in SETTINGS.items()) + f", workflow keep={KEEP_S}s")
    with contextlib.ExitStack() as stack:
        soaks = []
        for store, url in urls.items():
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="batchq-soak-", dir=args.folder))
            soaks.append(stack.enter_context(contextlib.closing(Soak(store, url, Path(folder)))))
            for name in POOLS:
                soaks[-1].start_pool(name)
        for soak in soaks:
            soak.start(args.pause)
        with rig.others() as others:
            used = -rig.tree_cpu_s(psutil.Process().children(recursive=True)) - sum(os.times()[:4])
            run(soaks, args.seconds, args.samples)
            used += rig.tree_cpu_s(psutil.Process().children(recursive=True)) + sum(os.times()[:4])
            load = f"The run used {100 * used / args.seconds:.0f} % of one core, and other processes {others():.0f} %."
        print(f"{args.seconds:,} s. {load} Sizes are medians of the second and the last sixth.")
        for soak in soaks:
            soak.stop_input()
        for soak in soaks:
            soak.drain()
            soak.report_jobs()
            soak.report_logs()
            soak.report_growth()
    if faults := [f"FAILED on {soak.store}: {fault}" for soak in soaks for fault in soak.faults]:
        sys.exit("\n".join(faults))
    print("Every accepted job, tick and workflow is accounted for.")


def main() -> None:
    urls: dict[str, str] = {}

    def add_store(args: argparse.Namespace, store: str, new_url: Callable[[], str]) -> None:
        urls[store] = new_url()
        if urls.keys() == set(args.store or rig.STORES):
            soak_all(args, urls)

    rig.main(
        __doc__,
        add_store,
        seconds=rig.Option(3600, 3, "N", "how long to enqueue and kill"),
        pause=rig.Option(1.5, 0.5, "S", "seconds between rounds of about 35 jobs"),
        samples=rig.Option(os.devnull, os.devnull, "FILE", "append every sample to this file, as JSON"),
    )


if __name__ == "__main__":
    main()
