"""The promises of docs/guarantees.md, under random features, faults and operators. See `simulation/__init__.py`.

A run depends only on its seed and the kind of store. To try other seeds, set BATCHQ__TEST_SEEDS to a range such as
100-600, or to the one seed that failed.
"""

import logging
import shutil
from collections import Counter

import pytest

from tests.guarantees.simulation.outbox import Outbox, PlainDatabase, SqlAlchemyDatabase
from tests.guarantees.simulation.parts import PARTS
from tests.guarantees.simulation.rare_events import SCRIPTS
from tests.guarantees.simulation.scripted import ScriptedWorld
from tests.guarantees.simulation.world import World
from tests.support.dependencies import require
from tests.support.seeds import ARE_SEEDS_ASKED, asked_seeds, limits_each_seed, time_limit
from tests.support.servers import Servers, flavours
from tests.support.stores import Backend

#: The memory store and the spool share their engine, so the slower one gets only a few seeds.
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


def run_world(world, report_progress=lambda: None):
    """Return the events that happened. Print the trace if the run fails."""
    try:
        world.run(report_progress)
        assert not world.broken, "\n".join(f"{promise}: {description}" for promise, description in world.broken)
    except Exception, pytest.fail.Exception:
        print(*world.trace, sep="\n")
        raise
    finally:
        world.backend.close()
    return world.seen


def simulate(kind, seed, folder, servers, report_progress=lambda: None):
    world = World(Backend(kind, folder, "simulation", servers), folder / "fallback", seed, PARTS)
    try:
        seen = run_world(world, report_progress)
    except (Exception, pytest.fail.Exception) as error:
        error.add_note(f"To repeat this run, set BATCHQ__TEST_SEEDS={seed} and select the {kind} store.")
        raise
    shutil.rmtree(folder, ignore_errors=True)
    return seen


def simulate_with_timeout(kind, seed, folder, servers):
    with time_limit(seed) as report_progress:
        return simulate(kind, seed, folder, servers, report_progress)


@pytest.mark.gate
def test_seed_gives_the_same_run_without_sqlalchemy(tmp_path, monkeypatch):
    require("sqlalchemy")
    monkeypatch.setattr(Outbox, "actions", lambda self: {self.transaction: 10, self.guarded_transaction: 5})
    monkeypatch.setattr(Outbox, "is_essential", True)
    worlds = []
    for database in (SqlAlchemyDatabase, PlainDatabase):
        monkeypatch.setattr(Outbox, "database_class", database)
        folder = tmp_path / database.__name__
        worlds.append(World(Backend("memory", folder, "simulation", None), folder / "fallback", 0, PARTS))
        assert run_world(worlds[-1])["commit"]
    assert worlds[0].trace == worlds[1].trace


def test_job_that_still_waits_is_not_reported_as_lost(tmp_path, monkeypatch):
    monkeypatch.setattr(ScriptedWorld, "_recover", lambda self, report_progress: None)
    backend = Backend("memory", tmp_path, "simulation", None)
    world = ScriptedWorld(backend, tmp_path / "fallback", PARTS, lambda world: world.send(delay=3600), ())
    with pytest.raises(AssertionError, match="work ends: #0 is still delayed"):
        run_world(world)
    assert len(world.broken) == 1


@pytest.mark.skipif(ARE_SEEDS_ASKED, reason="the other test runs the requested seeds")
@pytest.mark.parametrize("seed", range(3))
def test_promises_hold_for_a_few_seeds(seed, tmp_path):
    assert simulate("memory", seed, tmp_path / "run", None)["start and return"]


@pytest.mark.slow_variants("spool")
@pytest.mark.gate
@pytest.mark.starts_first
@limits_each_seed
@pytest.mark.parametrize("kind", [*DEFAULT_SEEDS, *flavours()])
def test_promises_hold(kind, tmp_path, own_servers):
    must_happen = {event for part in PARTS for event in (part.must_happen if kind == "memory" else ())}
    must_happen |= {event for part in PARTS for event in (part.must_happen_on_redis if kind in flavours() else ())}
    seen = Counter()
    for seed in asked_seeds(DEFAULT_SEEDS.get(kind, REDIS_SEEDS)):
        seen += simulate_with_timeout(kind, seed, tmp_path / str(seed), own_servers)
    if not ARE_SEEDS_ASKED:
        assert must_happen - seen.keys() == set(), "If these events have become rare, cause them in rare_events.py."


def scripted_runs():
    for script in SCRIPTS:
        for store in script.stores:
            for kind in flavours() if store == "redis" else [store]:
                yield pytest.param(kind, script, id=f"{kind}-{script.events[0]}")


@pytest.mark.gate
@pytest.mark.parametrize(("kind", "script"), list(scripted_runs()))
def test_promises_hold_through_a_rare_event(kind, script, tmp_path, own_servers):
    backend = Backend(kind, tmp_path, "simulation", own_servers)
    world = ScriptedWorld(backend, tmp_path / "fallback", PARTS, script.function, script.events, **script.options)
    seen = run_world(world)
    missing = [event for event in script.events if not seen[event]]
    assert not missing, "\n".join(world.trace)
