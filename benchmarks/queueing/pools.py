"""Starts the pool of any system and measures it from outside. Its jobs count themselves in a file, the ledger."""

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil

from support import rig


class Usage(NamedTuple):
    jobs: float
    seconds: float
    cpu_s: float
    commands: float


class Pool:
    def __init__(self, pid: int, url: str, ledger: Path, bytes_per_job: int) -> None:
        self._master = psutil.Process(pid)
        self._ledger = ledger
        self._bytes_per_job = bytes_per_job
        self._redis = rig.client(url)

    def finished_jobs(self) -> int:
        return self._ledger.stat().st_size // self._bytes_per_job

    def processes(self) -> list[psutil.Process]:
        return [self._master, *self._master.children(recursive=True)]

    def wait_for(self, jobs: int) -> None:
        rig.wait_until(lambda: self.finished_jobs() >= jobs, f"{jobs} jobs have run", look_s=0.02)

    def usage(self) -> Usage:
        info = self._redis.info()
        redis_s = info["used_cpu_user"] + info["used_cpu_sys"]
        pool_s = sum(map(process_cpu_s, self.processes()))
        return Usage(self.finished_jobs(), time.perf_counter(), redis_s + pool_s, info["total_commands_processed"])

    def usage_during(self, action: Callable[[], None]) -> Usage:
        before = self.usage()
        action()
        return Usage(*(end - start for start, end in zip(before, self.usage(), strict=True)))

    def memory_mib(self) -> float:
        if psutil.LINUX:
            return sum(process.memory_full_info().pss for process in self.processes()) / 2**20
        return sum(process.memory_info().rss for process in self.processes()) / 2**20


def process_cpu_s(process: psutil.Process) -> float:
    """Unlike `rig.cpu_s`, this includes the threads that have ended."""
    if psutil.LINUX:
        # This is the id that clock_getcpuclockid returns. Python does not have that function.
        return time.clock_gettime(~process.pid << 3 | 2)
    return rig.cpu_s(process)


@contextmanager
def new_ledger() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        ledger = Path(folder, "ledger")
        ledger.touch()
        yield ledger


@contextmanager
def started(
    command: list[str], environment: Mapping[str, str], url: str, ledger: Path, bytes_per_job: int = 1
) -> Iterator[Pool]:
    with (
        ledger.with_name("log").open("w") as log,
        subprocess.Popen(command, cwd=rig.ROOT, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            yield Pool(process.pid, url, ledger, bytes_per_job)
        except Exception:
            print(Path(log.name).read_text(), file=sys.stderr)
            raise
        finally:
            process.terminate()


def compare(runs: Mapping[str, Sequence[Sequence[float]]], rows: Sequence[tuple[str, str]]) -> None:
    """Print each system's figures beside Celery's. `rows` has the label and the number format of each."""
    for field, (label, spec) in enumerate(rows):
        celery = rig.middle(one[field] for one in runs["celery"])
        for system, results in runs.items():
            values = [one[field] for one in results]
            median = rig.middle(values)
            figure = f"{median:{spec}}  ({min(values):{spec}}-{max(values):{spec}})"
            rig.row("redis", label, system, figure, f"{median / celery:.2f}x Celery's" if celery else "")
