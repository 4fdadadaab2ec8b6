"""Every job option with every other, under crashes, lost and late replies, a fallback spool and a full store.

`machine/simulation.py` makes random calls with the options in `machine/calls.py`. It compares each reply with
`machine/model.py`, checks `machine/guarantees.py`, and finally drains the queue. A run depends only on its seed.
To try other seeds, set BATCHQ__TEST_SEEDS to a range such as 100-600, or to the one seed that failed.
"""

from collections import Counter

import pytest

from batchq.core.handlers.options import OPTIONS, JobOptions
from tests.contract.machine.backlogs import BacklogSimulation
from tests.contract.machine.calls import DRAWN, DRAWN_LIMITERS, NOT_STORED
from tests.contract.machine.rare_events import SCRIPTS, ScriptedSimulation
from tests.contract.machine.simulation import Simulation
from tests.support.seeds import ARE_SEEDS_ASKED, asked_seeds, limits_each_seed, time_limit

STEPS = 300

#: Results that the default seeds must reach, or the test has stopped testing them. About half of all seeds
#: reach each, or more. A rarer result needs a script in `machine/rare_events.py`.
MUST_HAPPEN = {
    *(f"enqueue {kind}" for kind in ("known", "duplicate", "older", "replaces", "again", "store full")),
    *(f"acknowledge {code}" for code in ("cancelled", "superseded", "settled")),
    *(f"admit {code}" for code in ("parked", "cancelled")),
    *(f"requeue {code}" for code in ("ok", "duplicate")),
    *("claim held", "expire ok", "checkpoint ok", "schedule ok", "forward ok", "renew_batch unknown"),
}


def test_every_option_that_reaches_the_store_is_drawn():
    assert DRAWN.keys() | DRAWN_LIMITERS.keys() | NOT_STORED == OPTIONS.keys()
    of_calls = {name for name, option in OPTIONS.items() if option.keys or option.field in JobOptions._fields}
    assert of_calls - DRAWN.keys() == {"queue"}


@pytest.mark.gate
@pytest.mark.starts_first
@limits_each_seed
def test_store_agrees_with_the_model_and_keeps_its_guarantees(backend, host_clock, tmp_path):
    seen = Counter()
    for seed in asked_seeds("0-11"):
        simulation = Simulation(backend, host_clock, tmp_path / "fallback", seed)
        try:
            with time_limit(seed):
                simulation.run(STEPS)
        except Exception as error:
            print(*simulation.log, sep="\n")
            error.add_note(f"To repeat this run, set BATCHQ__TEST_SEEDS={seed}.")
            raise
        seen += simulation.seen
    assert ARE_SEEDS_ASKED or MUST_HAPPEN - seen.keys() == set()


@pytest.mark.parametrize("event", SCRIPTS)
def test_store_agrees_with_the_model_about_rare_events(backend, host_clock, tmp_path, event):
    simulation = ScriptedSimulation(backend, host_clock, tmp_path / "fallback")
    SCRIPTS[event](simulation)
    assert simulation.seen[event], simulation.log
    simulation.drain()
    simulation.clean_up()


@pytest.mark.gate
@limits_each_seed
def test_store_agrees_with_the_model_about_paced_backlogs(backend, host_clock, tmp_path):
    """A circuit rarely opens twice in the runs above."""
    paces = set()
    for seed in asked_seeds("0-1"):
        simulation = BacklogSimulation(backend, host_clock, tmp_path / "fallback", seed)
        try:
            with time_limit(seed):
                simulation.run(STEPS)
        except Exception as error:
            print(*simulation.log, sep="\n")
            error.add_note(f"To repeat this run, set BATCHQ__TEST_SEEDS={seed}.")
            raise
        paces |= simulation.paces
    assert ARE_SEEDS_ASKED or len(paces) >= 5
