"""Stores recorded attempts directly."""

from batchq.features.history import handlers
from batchq.system.meters import Meters
from tests.support.operations import Q


def report(store, release, duration_ms, outcome):
    meters = Meters(1)
    meters.of(0).add(Q, "send", [outcome] * 100, [duration_ms * 10**6] * 100, [5 * 10**6], 10**9)
    writer = handlers.Writer(store, meters, release)
    for _ in range(2):
        for _, write in writer.changes():
            write()
