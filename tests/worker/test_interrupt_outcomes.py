"""What becomes of a job on its last attempt, by the cause of an interrupt and the handler's reaction to it."""

import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest

pytestmark = pytest.mark.process

AFTER_STOP = {
    "passes": "returned",
    "replaces": "returned with the traceback, logged",
    "wraps": "returned with the traceback, logged",
    "swallows": "completed",
    "dead": "dead",
    "dead_on": "dead",
    "unlisted": "dead",
    "retry": "dead",
    "snooze": "delayed",
    "wraps_snooze": "delayed",
}
AFTER_TIMEOUT = dict.fromkeys(("passes", "replaces", "wraps", "swallows", "snooze"), "timed out") | {"dead": "dead"}
#: The work after the checkpoint may not have been done.
AFTER_CHECKPOINT = AFTER_STOP | {"swallows": "returned"}
OUTCOMES = {"shutdown": AFTER_STOP, "checkpoint": AFTER_CHECKPOINT, "timeout": AFTER_TIMEOUT}
#: No signal reaches a thread, and a batch handler has no checkpoints.
KINDS = {
    "shutdown": ("plain", "await", "task", "step", "astep", "batch", "bisect"),
    "checkpoint": ("plain", "await", "task", "step", "astep", "thread"),
    "timeout": ("plain", "await", "task", "batch", "bisect"),
}


def outcomes_of(cases):
    command = [sys.executable, Path(__file__).with_name("reacting_handlers.py"), *map(" ".join, cases)]
    return subprocess.check_output(command, text=True).splitlines()


def check(cases):
    lines = outcomes_of(cases)
    expected = {(kind, cause, reaction): OUTCOMES[cause][reaction] for kind, cause, reaction in cases}
    # A stopping worker does not call the halves of a list, so it cannot tell which job has the final error.
    for case in product(["bisect"], ["shutdown"], ["dead_on", "unlisted"]):
        if case in expected:
            expected[case] = "returned"
    assert dict(zip(cases, lines, strict=True)) == expected


def test_one_case_of_each_rule():
    check(
        [
            ("plain", "shutdown", "replaces"),
            ("plain", "shutdown", "passes"),
            ("plain", "shutdown", "retry"),
            ("task", "shutdown", "wraps"),
            ("batch", "shutdown", "replaces"),
            ("step", "shutdown", "replaces"),
            ("step", "shutdown", "unlisted"),
            ("thread", "checkpoint", "replaces"),
            ("bisect", "timeout", "replaces"),
        ]
    )


def test_job_that_returns_to_its_queue_does_not_begin_its_undo():
    assert outcomes_of([("around_step", "shutdown", "replaces")]) == ["returned"]


def test_failed_cleanup_is_logged_if_a_stop_ends_the_attempt_between_steps():
    cases = [("between_steps", "checkpoint", reaction) for reaction in ("replaces", "passes")]
    assert outcomes_of(cases) == ["returned, logged", "returned"]


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "kind"), [(cause, kind) for cause, kinds in KINDS.items() for kind in kinds])
def test_every_reaction(cause, kind):
    check([(kind, cause, reaction) for reaction in OUTCOMES[cause]])
