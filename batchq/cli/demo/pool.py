"""The demo's workers: a real `batchq start` in a subprocess."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Self

LOG = "workers.log"

#: The interval between progress updates.
POLL_INTERVAL_S = 0.2
#: How long to wait for the pool to stop before sending a stronger signal.
STOP_S = 10.0


class PoolExit(NamedTuple):
    """How the pool ended. `code` is None if it missed the deadline. `log` has its last lines if it failed."""

    code: int | None
    seconds: float
    log: str


class DemoPool:
    """A context manager that runs `batchq start` in the demo's folder, whose pyproject.toml names the app and store."""

    def __init__(self, folder: Path, *, workers: int, burst: bool = True) -> None:
        self._log = folder / LOG
        self._began = time.monotonic()
        with open(self._log, "wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "batchq", "start", "-n", str(workers), *(["--burst"] if burst else [])],
                cwd=folder,
                env=_environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Ctrl-C must reach only the demo, which then stops the pool gracefully.
                start_new_session=True,
            )

    def follow(self, update: Callable[[], object], *, deadline_s: float) -> PoolExit:
        """Call `update` repeatedly until the pool exits or the deadline passes."""
        while (code := self._process.poll()) is None and time.monotonic() - self._began < deadline_s:
            update()
            try:
                self._process.wait(POLL_INTERVAL_S)
            except subprocess.TimeoutExpired:
                continue
        seconds = time.monotonic() - self._began
        update()
        return PoolExit(code, seconds, "" if code == 0 else self._tail())

    def _tail(self) -> str:
        return "\n".join(self._log.read_text(errors="replace").splitlines()[-15:])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        if self._process.poll() is not None:
            return
        for number in (signal.SIGTERM, signal.SIGQUIT, signal.SIGKILL):
            self._process.send_signal(number)
            try:
                self._process.wait(STOP_S)
            except subprocess.TimeoutExpired:
                continue
            return


def _environment() -> dict[str, str]:
    """Return the workers' environment, in which they import this copy of batchq and use no proxy."""
    package = str(Path(__file__).resolve().parents[3])
    path = [package, *filter(None, [os.environ.get("PYTHONPATH")])]
    # no_proxy also prevents the look-up of the system's proxies on macOS, which is unsafe after a fork.
    return os.environ | {"PYTHONPATH": os.pathsep.join(path), "no_proxy": "*"}
