"""How much CPU time does batchq.map cost, compared with joblib and multiprocessing.Pool?

Each run is a new program, and the CPU time of all its processes is counted, including their start. The libraries take
turns, so that other load affects them alike. `Pool.imap` yields results as the others do, and `Pool.map` returns a list
and chooses a size for its chunks. Needs NumPy and joblib.
"""

import argparse
import multiprocessing
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from support import rig


class Case(NamedTuple):
    items: int
    work_ms: float = 0.0
    #: The size of the array that is sent each way.
    array_bytes: int = 0
    #: Whether results are saved, with `resume` or `joblib.Memory`.
    saves: bool = False
    #: Whether every 50th item sleeps for 200 ms. The elapsed time is reported instead of the CPU time.
    is_uneven: bool = False


CASES = {
    "4 empty": Case(4),
    "1 empty": Case(1),
    "100,000 empty": Case(100_000),
    "500,000 empty": Case(500_000),
    "10,000 of 0.1 ms": Case(10_000, work_ms=0.1),
    "2,000 of 1 ms": Case(2000, work_ms=1.0),
    "5,000 saved": Case(5000, saves=True),
    "1,000 of 256 KiB": Case(1000, array_bytes=256 << 10),
    "100 of 4 MiB": Case(100, array_bytes=4 << 20),
    "1,000 uneven, elapsed": Case(1000, is_uneven=True),
}
LIBRARIES = ("batchq.map", "no preload", "joblib", "Pool.imap", "Pool.map")


def echo(number: int) -> int:
    return number


def compute(cpu_ms: float) -> float:
    end = time.thread_time() + cpu_ms / 1000
    while time.thread_time() < end:
        pass
    return cpu_ms


def sometimes_sleep(number: int) -> int:
    if number % 50 == 49:
        time.sleep(0.2)
    return number


def negate(array: Any) -> Any:
    return -array


def results_of(
    library: str, function: Callable[[Any], Any], items: Iterable[Any], workers: int, folder: str | None = None
) -> Iterable[Any]:
    if library in ("batchq.map", "no preload"):
        import batchq

        yield from batchq.map(function, items, processes=workers, resume=folder, preload=library == "batchq.map")
    elif library == "joblib":
        from joblib import Memory, Parallel, delayed
        from joblib.externals.loky import get_reusable_executor

        function = Memory(folder, verbose=0).cache(function) if folder else function
        yield from Parallel(workers, return_as="generator")(delayed(function)(item) for item in items)
        get_reusable_executor(reuse=True).shutdown()
    else:
        with multiprocessing.get_context("fork").Pool(workers) as pool:
            yield from (pool.imap if library == "Pool.imap" else pool.map)(function, items)


def run_map(library: str, case: Case, workers: int, folder: str) -> None:
    numbers = range(case.items)
    if case.array_bytes:
        import numpy as np

        # Each item is another array, because joblib sends the same one only once.
        arrays = (np.full(case.array_bytes // 8, float(n)) for n in numbers)
        assert [result[-1] for result in results_of(library, negate, arrays, workers)] == [-n for n in numbers]
    elif case.work_ms:
        items = [case.work_ms] * case.items
        assert list(results_of(library, compute, items, workers)) == items
    else:
        function = sometimes_sleep if case.is_uneven else echo
        assert list(results_of(library, function, numbers, workers, folder if case.saves else None)) == [*numbers]


def seconds_of(library: str, name: str, workers: int) -> float:
    with tempfile.TemporaryDirectory() as folder:
        before, started = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic()
        command = [sys.executable, "-m", "cpu.parallel", "--run", library, name, str(workers), folder]
        subprocess.run(command, cwd=rig.ROOT, check=True)
        after, elapsed = resource.getrusage(resource.RUSAGE_CHILDREN), time.monotonic() - started
    return elapsed if CASES[name].is_uneven else after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure(args: argparse.Namespace) -> None:
    print(f"\n{f'CPU s, {args.workers} workers':<22}", *(f"{name:>11}" for name in LIBRARIES), " batchq / joblib")
    for name in args.cases:
        case = CASES[name]
        runs: dict[str, list[float]] = {library: [] for library in LIBRARIES[: 3 if case.saves else None]}
        for _ in range(args.repeat):
            for library, seconds in runs.items():
                seconds.append(seconds_of(library, name, args.workers))
        medians = [f"{statistics.median(runs[library]):.2f}" if library in runs else "-" for library in LIBRARIES]
        ratios = [ours / theirs for ours, theirs in zip(runs["batchq.map"], runs["joblib"], strict=True)]
        ratio = f" {statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
        print(f"{name:<22}", *(f"{median:>11}" for median in medians), ratio, flush=True)


def main() -> None:
    args = rig.begin(
        __doc__,
        workers=rig.Option(rig.cores(), 2, "N", "processes in each pool"),
        cases=rig.Option(list(CASES), ["4 empty"], "NAME", "the rows to measure"),
    )
    if not set(args.cases) <= set(CASES):
        sys.exit(f"Invalid --cases. Choose from {list(CASES)}.")
    measure(args)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--run"]:
        run_map(sys.argv[2], CASES[sys.argv[3]], int(sys.argv[4]), sys.argv[5])
    else:
        main()
