"""A saved step or a map's saved result can name one of batchq's own classes by the module that it had in 0.18.0."""

import io

from batchq import Progress, State
from batchq.features.parallel.saved_results import _Unpickler
from batchq.features.steps.classes import decode

STATES, CHECKPOINT = (f"batchq.core.{module}" for module in ("states", "checkpoint"))


def test_step_is_decoded():
    assert decode(["object", STATES, "State", "dead"], lambda value: None) is State.DEAD


def test_result_is_unpickled():
    assert _Unpickler(io.BytesIO(f"c{CHECKPOINT}\nProgress\n.".encode())).load() is Progress
