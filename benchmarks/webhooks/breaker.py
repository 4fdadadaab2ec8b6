"""Does a circuit breaker spare a failing receiver without holding back the events that it would accept?

Each cell combines a receiver with a kind of traffic, and runs with and without a breaker in simulated time. An event is
good unless the receiver always fails on it. A cell passes if, with the breaker:

- no more good events die;
- no more are left an hour after the last one was enqueued, or three hours after a long outage;
- the 95th percentile of their waits is at most twice as long, plus a minute;
- at most a quarter more of their requests fail, plus 50;
- a receiver gets at most 30 requests during a long outage, plus six an hour.

circuits/verdict.py lists the cells that are known to fail. The exit code is 1 if another cell fails, or if one of those
exceeds its ceilings.

A further column shows each webhook cell with the defaults of `webhooks.register`. It has no verdict.
"""

import argparse
import logging
import sys
from collections import Counter
from fnmatch import fnmatch

from batchq import __version__
from webhooks.circuits.cells import CELLS
from webhooks.circuits.events import Result
from webhooks.circuits.simulation import Options, simulate
from webhooks.circuits.verdict import faults


def describe(result: Result) -> str:
    text = f"{result.median_s}/{result.p95_s} s, {result.failed_requests} failed"
    if result.dead:
        text += f", {result.dead} dead"
    if result.left:
        text += f", {result.left} left"
    return text


def run_cell(cell: str, seed: int) -> str:
    """Print the cell's row, and return its verdict."""
    result = simulate(cell, Options.DEFAULT, seed=seed)
    without = simulate(cell, Options.NO_BREAKER, seed=seed)
    recommended = "-"
    if "/plain-" not in cell:
        recommended = describe(simulate(cell, Options.WEBHOOK_DEFAULTS, seed=seed))
    if too_high := faults(cell, result, without):
        verdict = "FAILS"
    elif too_high := faults(cell, result, without, accept_known=False):
        verdict = "known"
    else:
        verdict = "ok"
    print(f"{cell:40}{recommended:36}{describe(result):36}{describe(without):36}{verdict}", *too_high, flush=True)
    return verdict


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cells", nargs="+", default=["*"], metavar="PATTERN", help="such as 'bucket*/steady'")
    parser.add_argument("--seed", type=int, default=1, metavar="N", help="selects the traffic and the random failures")
    args = parser.parse_args()
    cells = [cell for cell in CELLS if any(fnmatch(cell, pattern) for pattern in args.cells)]
    if not cells:
        parser.error("No cell matches. They are listed in benchmarks/webhooks/circuits/cells.py.")
    logging.disable()
    print(__doc__.partition("\n")[0])
    print(f"batchq {__version__}, seed {args.seed}")
    print("The figures are the median and 95th percentile of the good events' waits, and their failed requests.")
    print(f"{'':40}{'Webhook defaults':36}{'Breaker()':36}No breaker")
    verdicts = Counter(run_cell(cell, args.seed) for cell in cells)
    print(f"Passed: {verdicts['ok']}. Known to fail: {verdicts['known']}. Failed: {verdicts['FAILS']}.")
    return 1 if verdicts["FAILS"] else 0


if __name__ == "__main__":
    sys.exit(main())
