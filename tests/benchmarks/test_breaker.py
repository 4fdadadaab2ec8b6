"""Some cells of the benchmark `breaker`, which compares a circuit breaker with having none in simulated time."""

import logging
import subprocess
import sys

import pytest

from tests.support.benchmarks import BENCHMARKS, import_benchmark

Options = import_benchmark("webhooks.circuits.simulation").Options
simulate = import_benchmark("webhooks.circuits.simulation").simulate
faults = import_benchmark("webhooks.circuits.verdict").faults


@pytest.fixture
def without_logs():
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.gate
@pytest.mark.usefixtures("without_logs")
@pytest.mark.parametrize(
    "cell",
    [
        "unreachable-20m/trickle",
        "down-3h-few-events/backlog",
        "flaps-2/trickle",
        "window-says-when/backlog",
        "bucket-slow/steady/plain-3",
        "bucket-as-500/steady",
        "bad-server/backlog",
        "bad-burst/backlog",
        "flaps-3+bad-server/steady",
        pytest.param("flaps-3+bad-30%/backlog", marks=pytest.mark.slow),
    ],
)
def test_breaker_spares_the_receiver_and_delivers_the_good_events(cell):
    result = simulate(cell, Options.DEFAULT)
    without = simulate(cell, Options.NO_BREAKER)
    assert (result.dead, result.left) == (0, 0)
    assert faults(cell, result, without) == [], (result, without)


@pytest.mark.gate
@pytest.mark.usefixtures("without_logs")
@pytest.mark.parametrize("cell", ["down-as-404/steady", pytest.param("bucket-as-403/backlog", marks=pytest.mark.slow)])
def test_webhooks_deliver_the_events_that_a_receiver_refuses_for_a_while(cell):
    result = simulate(cell, Options.WEBHOOK_DEFAULTS)
    assert (result.dead, result.left) == (0, 0)


@pytest.mark.process
@pytest.mark.slow
def test_benchmark_counts_known_cells_separately():
    command = [sys.executable, BENCHMARKS, "breaker", "--cells", "flaps-2/trickle", "bad-burst/backlog"]
    assert subprocess.check_output(command, text=True).endswith("Passed: 1. Known to fail: 1. Failed: 0.\n")
