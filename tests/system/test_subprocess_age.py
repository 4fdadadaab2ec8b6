"""The age of a program decides whether an interrupted attempt has started it."""

import os
import time

from batchq.system.parent import start_time_of
from batchq.system.subprocesses import Subprocess


def test_age_is_the_same_on_a_python_without_the_name_of_the_boot_clock(monkeypatch):
    process = Subprocess(os.getpid(), start_time_of(os.getpid()))
    before = process.age_s
    with monkeypatch.context() as patch:
        patch.delattr(time, "CLOCK_BOOTTIME", raising=False)
        without_name = process.age_s
    assert 0 < before <= without_name <= process.age_s
