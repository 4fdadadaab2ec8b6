"""Puts every module of batchq on one manual clock."""

import importlib
import sys
import time
from contextlib import contextmanager
from types import SimpleNamespace

#: batchq imports these on first use. They must be loaded before their clocks are replaced.
LAZY_MODULES = (
    "batchq.spool.drain",
    "batchq.spool.inbox",
    "batchq.stores.fallback.forward",
    "batchq.stores.fallback.producer",
    "batchq.features.batches.mapping",
    "batchq.features.steps.concurrent",
)


@contextmanager
def manual_time(clock, sleep):
    """Replace `time`, and the functions that modules have imported from it."""
    functions = {
        "time": lambda: clock.now_us() / 1e6,
        "time_ns": lambda: clock.now_us() * 1000,
        "monotonic": lambda: clock.monotonic(),
        "monotonic_ns": lambda: int(clock.monotonic() * 1e9),
        "sleep": lambda seconds: sleep(seconds),
    }
    pairs = [(getattr(time, name), function) for name, function in functions.items()]
    pairs.append((time, SimpleNamespace(**{**vars(time), **functions})))
    for name in LAZY_MODULES:
        importlib.import_module(name)
    _replace({id(real): manual for real, manual in pairs})
    try:
        yield
    finally:
        _replace({id(manual): real for real, manual in pairs})


def _replace(replacements):
    for name, module in list(sys.modules.items()):
        if name.startswith("batchq."):
            names = vars(module)
            names.update({key: replacements[id(value)] for key, value in names.items() if id(value) in replacements})
