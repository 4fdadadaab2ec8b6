"""A pytest plugin that divides a test's variants between the default set, the gate and the matrix.

A variant is marked for its store only if that comes from a shared fixture, and another variant stands for it.
Every slow test gets the time limit SLOW_TIMEOUT_S. Only a seeded test has its own, which applies to each seed.
"""

import re
from collections import defaultdict

import pytest

from tests.support.servers import FLAVOURS

STORE_FIXTURES = ("backend", "place", "rig", "any_url")
#: In these folders, the store itself is the subject.
ON_BOTH_STORES = ("tests/chaos/", "tests/contract/", "tests/stores/")
#: Only ends a hung test. A slow one can need minutes of CPU time, and get a tenth of a core.
SLOW_TIMEOUT_S = 3600


def seeds(count, *, in_gate):
    """Return seeds for `parametrize`, of which all but the first few are slow."""
    return [*range(in_gate), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(in_gate, count))]


def _store_of(item):
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    store = next((parameters[name] for name in STORE_FIXTURES if name in parameters), None)
    return "redis" if store in FLAVOURS else store


def _case_of(item):
    """Return what the variants that differ only in their store have in common."""
    others = [(name, id(value)) for name, value in item.callspec.params.items() if name not in STORE_FIXTURES]
    return item.function, *others


def _marker_for(item, store, stores):
    if store == "memory":
        return "slow" if "spool" in stores else None  # They share their engine.
    if not stores >= {"spool", "redis"} or item.nodeid.startswith(ON_BOTH_STORES):
        return None
    if item.get_closest_marker("process") and not item.get_closest_marker("smoke"):
        return "slow" if store == "spool" else None
    return "gate" if store == "redis" else None


def pytest_itemcollected(item):
    if item.get_closest_marker("chaos"):
        item.add_marker("slow")
    marker = item.get_closest_marker("slow_variants")
    if marker and re.search(marker.args[0], item.callspec.id):
        item.add_marker("slow")
    if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    cases = defaultdict(dict)
    for item in items:
        store = _store_of(item)
        if store and not item.get_closest_marker("slow"):
            cases[_case_of(item)][item] = store
    for variants in cases.values():
        for item, store in variants.items():
            if marker := _marker_for(item, store, set(variants.values())):
                item.add_marker(marker)
