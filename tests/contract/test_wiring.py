"""One verb, one place: the move, its method, its script, its test file and its row in the docs name the same set."""

from __future__ import annotations

import inspect
import re
from importlib import import_module
from pathlib import Path

import pytest

from batchq.core.store import Store
from batchq.lifecycle import VERBS
from batchq.spool import SpoolStore
from batchq.stores.memory import MemoryStore
from batchq.stores.redis.store import RedisStore

ROOT = Path(__file__).parents[2]
HERE = Path(__file__).parent

#: What a store does besides the moves: two moves in one round trip, the reads, the waits, the handle's life.
NO_MOVES = {
    "exchange",
    *("queues", "stats", "get", "jobs", "batch", "batches", "gates", "leases", "now_ms", "info"),
    *("schedules", "scheduled_queues", "checkpoints"),
    *("wake_waiter", "timer_waiter", "publish", "masters", "workflows", "monitor"),
    *("before_fork", "after_fork", "close"),
}
#: Store implements these once, over `exchange`.
OVER_EXCHANGE = {"claim", "complete", "retry", "bury", "snooze", "release"}
#: The contract files that are of no single verb.
OTHER_FILES = {
    "exchange",
    "reads",
    "waiters",
    "totals",
    "limits",
    "wiring",
    "state_machine",
    "gate_walks",
    "traces",
    "unique",
    "notes",
}
#: Runs once, not once a store.
ONCE = ("test_wiring.py",)

CLASSES: list[type[Store]] = [MemoryStore, SpoolStore, RedisStore]


def test_verbs_are_the_moves_of_the_contract() -> None:
    """Every abstract method of Store is a verb of lifecycle.py, or declared to be none."""
    assert Store.__abstractmethods__ == (set(VERBS) - OVER_EXCHANGE) | NO_MOVES
    assert len(set(VERBS)) == len(VERBS)


def test_every_verb_has_its_script() -> None:
    """lua/<verb>.lua, and no script that is no verb."""
    assert {path.stem for path in (ROOT / "lua").glob("*.lua")} == set(VERBS)


def test_every_verb_has_its_contract_file() -> None:
    """tests/contract/test_<verb>.py, and none that nobody knows."""
    files = {path.stem.removeprefix("test_") for path in HERE.glob("test_*.py")}
    assert files == set(VERBS) | OTHER_FILES


def test_the_table_of_moves_names_the_places() -> None:
    """Each row's script and spool file exist, and the spool file has a function of that name."""
    rows = re.findall(
        r"^\| (\w+) \|.*\| `(lua/\w+\.lua)` \| `(spool/engine/\w+\.py)` \|$",
        (ROOT / "docs/reference/operations.md").read_text(),
        re.M,
    )
    assert [verb for verb, _, _ in rows] == list(VERBS)
    for verb, script, module in rows:
        assert script == f"lua/{verb}.lua"
        assert f"\ndef {verb}(" in (ROOT / module).read_text(), f"{verb} is not in {module}"


@pytest.mark.parametrize("store", CLASSES)
def test_every_store_has_every_method_with_the_contract_s_arguments(store: type[Store]) -> None:
    """No move is left abstract, and a caller of the contract can call each by the same names and defaults."""
    assert store.__abstractmethods__ == frozenset()
    for name in (*VERBS, *sorted(NO_MOVES)):
        said, done = (inspect.signature(getattr(cls, name)).parameters for cls in (Store, store))
        assert [(p.name, p.kind, p.default) for p in said.values()] == [
            (p.name, p.kind, p.default) for p in done.values()
        ], f"{store.__name__}.{name}"


def test_every_contract_test_runs_on_every_store():
    """These three fixtures are parametrized by store."""
    modules = [import_module(f"{__package__}.{path.stem}") for path in HERE.glob("test_*.py") if path.name not in ONCE]
    tests = [test for module in modules for name, test in vars(module).items() if name.startswith("test_")]
    assert len(tests) > 200
    assert [test for test in tests if not {"ground", "store", "clock"} & set(inspect.signature(test).parameters)] == []
