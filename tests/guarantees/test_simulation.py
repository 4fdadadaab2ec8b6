"""The promises of docs/guarantees.md, under random features, faults and operators. See `simulation/__init__.py`.

A run depends only on its seed, the kind of store, and whether SQLAlchemy is installed. To try other seeds, set
BATCHQ__TEST_SEEDS to a range such as 100-600, or to the one seed that failed.
"""

import logging
import os
import shutil
from collections import Counter

import pytest

from tests.guarantees.simulation.outbox import Outbox
from tests.guarantees.simulation.parts import PARTS
from tests.guarantees.simulation.world import World
from tests.support.dependencies import require
from tests.support.seeds import limits_each_seed, time_limit
from tests.support.servers import Servers, flavours
from tests.support.stores import Backend

ASKED_SEEDS = os.environ.get("BATCHQ__TEST_SEEDS")
#: The memory store and the spool share their engine, so the slower one gets only a few seeds.
#: These ranges reach the rare events early, which keeps the test short.
DEFAULT_SEEDS = {"memory": "45-61", "spool": "30-31"}
REDIS_SEEDS = "31-36"


@pytest.fixture
def own_servers():
    """The simulation restarts its Redis, so it cannot use the shared one."""
    servers = Servers()
    yield servers
    servers.stop()


@pytest.fixture(autouse=True)
def quiet_log(caplog):
    caplog.set_level(logging.CRITICAL, "batchq")


def simulate(kind, seed, folder, servers, report_progress=lambda: None):
    """Run one seed, and return the events that happened. Print its trace if it fails."""
    backend = Backend(kind, folder, "simulation", servers)
    world = World(backend, folder / "fallback", seed, PARTS)
    try:
        world.run(report_progress)
        assert not world.broken, "\n".join(f"{promise}: {description}" for promise, description in world.broken)
    except (Exception, pytest.fail.Exception) as error:
        print(*world.trace, sep="\n")
        error.add_note(f"To repeat this run, set BATCHQ__TEST_SEEDS={seed} and select the {kind} store.")
        raise
    finally:
        backend.close()
    shutil.rmtree(folder, ignore_errors=True)
    return world.seen


def simulate_with_timeout(kind, seed, folder, servers):
    with time_limit(seed) as report_progress:
        return simulate(kind, seed, folder, servers, report_progress)


def test_outbox_is_simulated():
    """The other parts run without SQLAlchemy. This test reports the missing one as skipped, or as a failure in CI."""
    require("sqlalchemy")
    assert Outbox in PARTS


@pytest.mark.skipif(bool(ASKED_SEEDS), reason="the other test runs the requested seeds")
@pytest.mark.parametrize("seed", range(3))
def test_promises_hold_for_a_few_seeds(seed, tmp_path):
    assert simulate("memory", seed, tmp_path / "run", None)["start and return"]


@pytest.mark.slow_variants("spool")
@pytest.mark.gate
@limits_each_seed
@pytest.mark.parametrize("kind", [*DEFAULT_SEEDS, *flavours()])
def test_promises_hold(kind, tmp_path, own_servers):
    first, _, last = (ASKED_SEEDS or DEFAULT_SEEDS.get(kind, REDIS_SEEDS)).partition("-")
    must_happen = {event for part in PARTS for event in (part.must_happen if kind == "memory" else ())}
    must_happen |= {event for part in PARTS for event in (part.must_happen_on_redis if kind in flavours() else ())}
    seeds, seen = range(int(first), int(last or first) + 1), Counter()
    for seed in seeds:
        seen += simulate_with_timeout(kind, seed, tmp_path / str(seed), own_servers)
    if ASKED_SEEDS:
        return
    # A change to any part changes every run, so a rare event may need a few more seeds.
    for seed in range(seeds.stop, seeds.stop + 5 * len(seeds)):
        if must_happen - seen.keys():
            seen += simulate_with_timeout(kind, seed, tmp_path / str(seed), own_servers)
    assert must_happen - seen.keys() == set()
