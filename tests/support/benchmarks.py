"""Runs a benchmark with --smoke, or imports it."""

import importlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.servers import flavours, free_port

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"


def smoke(name: str, tmp: Path, *options: str) -> list[str]:
    """Run the benchmark and return the lines that it prints."""
    done = subprocess.run(
        [sys.executable, str(BENCHMARKS), name, "--smoke", "--server", flavours()[0], *options],
        capture_output=True,
        text=True,
        # The benchmark must ignore the user's settings, so this URL is unreachable.
        env=os.environ | {"TMPDIR": str(tmp), "BATCHQ_URL": f"redis://127.0.0.1:{free_port()}/0"},
        check=False,
    )
    assert done.returncode == 0, done
    assert list(tmp.iterdir()) == [], "the benchmark left files behind"
    return done.stdout.splitlines()


def import_benchmark(name: str) -> Any:
    """Import a module from the benchmarks folder."""
    sys.path.insert(0, str(BENCHMARKS))
    try:
        return importlib.import_module(name)
    finally:
        sys.path.remove(str(BENCHMARKS))
