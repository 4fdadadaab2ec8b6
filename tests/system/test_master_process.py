"""Finding the process behind a master's report, after the host's name has changed."""

import os
import time
from types import SimpleNamespace

import pytest

from batchq.system import master_process


@pytest.mark.parametrize(
    ("system", "has_workers", "is_found"), [("darwin", True, True), ("darwin", False, False), ("linux", True, False)]
)
def test_only_a_mac_recognizes_its_master_by_the_workers_alone(monkeypatch, system, has_workers, is_found):
    monkeypatch.setattr(master_process, "sys", SimpleNamespace(platform=system), raising=False)
    monkeypatch.setattr("psutil.Process.cmdline", lambda process: ["batchq", "start"])
    workers = [{"pid": os.getpid()}] if has_workers else []
    report = {"host": "earlier-name", "pid": os.getppid(), "since_ms": time.time() * 1000, "workers": workers}
    assert (master_process.local_process(report) is not None) == is_found
