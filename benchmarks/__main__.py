"""Run one benchmark: `python benchmarks NAME [OPTION]...`. README.md lists their names."""

import runpy
import sys
from pathlib import Path

GROUPS = ("queueing", "imports", "webhooks", "cpu", "operations")


def main() -> None:
    name = sys.argv.pop(1) if sys.argv[1:] else ""
    for group in GROUPS:
        if (Path(__file__).parent / group / f"{name}.py").exists():
            runpy.run_module(f"{group}.{name}", run_name="__main__", alter_sys=True)
            return
    sys.exit(__doc__)


if __name__ == "__main__":
    main()
