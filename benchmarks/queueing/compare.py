"""How does batchq compare with other job queues, on the same work and the same machine?

Each system is installed into its own environment on this Python. Each round measures every system, so compared figures
are taken close together. `--report` rebuilds the table and the plot from saved figures.
"""

import argparse
import json
import os
import platform
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import psutil

from peers import report, systems
from peers.environments import NotInstallable
from peers.questions import QUESTIONS
from peers.systems import OURS, System
from peers.trial import Failed, Trial
from support import rig

#: These need no second look: memory is no matter of chance.
ONCE = ("idle",)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--only", nargs="+", choices=systems.names(), metavar="SYSTEM", help="these (default: all)")
    parser.add_argument("--ask", nargs="+", choices=list(QUESTIONS), metavar="QUESTION", help="these (default: all)")
    parser.add_argument("--rounds", type=int, default=5, metavar="N", help="runs of each; the median counts (5)")
    parser.add_argument("--seconds", type=float, default=1.5, metavar="S", help="how long a producer sends (1.5)")
    parser.add_argument("--jobs", type=int, default=100_000, dest="most", metavar="N", help="jobs to drain (100000)")
    parser.add_argument("--append", action="store_true", help="add these runs to those already in the --json file")
    parser.add_argument("--json", type=Path, metavar="FILE", help="where the figures go, after each run")
    parser.add_argument("--report", type=Path, metavar="FILE", help="write its tables beside it, and the plot")
    parser.add_argument("--smoke", action="store_true", help="batchq alone, briefly: proves that it runs")
    parser.add_argument("--server", choices=("redis", "valkey"), help="default: redis-server if on PATH")
    parser.add_argument("--folder", help="where spools are made (default: the temporary folder)")
    args = parser.parse_args()
    if args.append and not (args.json and args.json.exists()):
        parser.error("--append needs an existing --json file")
    args.samples, args.failing, args.heavy, args.settle = 150, 20_000, 200, 4.0
    if args.smoke:
        args.only, args.rounds, args.seconds = args.only or list(OURS), 1, 0.2
        args.most, args.samples, args.failing, args.heavy, args.settle = 500, 10, 50, 6, 1.0
    return args


def install(args: argparse.Namespace) -> tuple[dict[str, list[str]], dict[str, Any]]:
    """How to start each system's child, and what is told of each. One that can't be installed is told loudly."""
    children: dict[str, list[str]] = {}
    told: dict[str, Any] = {}
    for name in args.only or systems.names():
        system = systems.read(name)
        told[name] = about = {"title": system.title, "about": system.about, "note": system.note}
        about["asked"] = {one: system.configuration(one) for one in QUESTIONS if system.answers(one)}
        try:
            children[name] = system.child(Path(sys.executable)) if args.smoke and name in OURS else system.install()
            with Trial(system, children[name], "one", server=args.server, folder=args.folder) as trial:
                about["versions"] = trial.ask("versions")
        except (NotInstallable, Failed) as error:
            children.pop(name, None)
            about["left_out"] = str(error)
            print(f"LEFT OUT: {error}", file=sys.stderr, flush=True)
    return children, told


def measure(args: argparse.Namespace, system: System, child: list[str], question: str) -> dict[str, Any]:
    """The figures of one run, with what others used meanwhile; or the error."""
    began = time.monotonic()
    try:
        with Trial(system, child, question, server=args.server, folder=args.folder) as trial, rig.others() as used:
            found: dict[str, Any] = dict(QUESTIONS[question](trial, args))
            found["others_pct"] = used()
    except Failed as error:
        found = {"error": str(error)}
    cells = [f"{name} {value:,.4g}" for name, value in found.items() if isinstance(value, int | float)]
    told = found.get("error") or "  ".join(cells)
    print(f"{system.name:<13} {question:<12} {time.monotonic() - began:5.1f} s  {told}", flush=True)
    return found


def machine(args: argparse.Namespace) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as folder, rig.server(args.server, Path(folder)) as port:
        server = rig.version(f"redis://127.0.0.1:{port}/0")
    return {
        "date": time.strftime("%Y-%m-%d"),
        "machine": f"{platform.system()} {platform.machine()}, {psutil.cpu_count()} CPUs",
        "python": platform.python_version(),
        "server": server,
        "load": round(os.getloadavg()[0], 1),
        "seconds": args.seconds,
    }


def run(args: argparse.Namespace) -> dict[str, Any]:
    children, told = install(args)
    result = json.loads(args.json.read_text()) if args.append else {**machine(args), "systems": {}, "runs": {}}
    result["systems"] |= told
    order = list(children)
    for number in range(args.rounds):
        for question in args.ask or QUESTIONS:
            if number and question in ONCE:
                continue
            for name in order:
                system = systems.read(name)
                if system.answers(question):
                    found = measure(args, system, children[name], question)
                    result["runs"].setdefault(name, {}).setdefault(question, []).append(found)
                    if args.json:
                        args.json.write_text(json.dumps(result, indent=1) + "\n")
        # No system is always the first, or always follows the same one.
        order.reverse()
    return result


def main() -> None:
    args = parse()
    if args.report:
        report.publish(json.loads(args.report.read_text()), args.report.with_suffix(".md"))
        return
    if args.json:
        args.json.parent.mkdir(parents=True, exist_ok=True)
    print((__doc__ or "").partition("\n")[0])
    result = run(args)
    print(report.table(result))
    print(f"\n{report.ratios(result)}\n\n{report.by_size(result)}\n")
    print(report.used_by_others(result))


if __name__ == "__main__":
    main()
