"""The invariant between a queue's totals and its job counts."""

import pytest

from batchq.core.formats.states import COUNTED, TOTALS, unaccounted


def counts_and_totals(**given: int) -> tuple[dict[str, int], dict[str, int]]:
    counts = {state.value: given.pop(f"n_{state.value}", 0) for state in COUNTED}
    return counts, dict.fromkeys(TOTALS, 0) | given


@pytest.mark.parametrize(
    ("given", "missing"),
    [
        ({}, 0),
        ({"enqueued": 10, "n_pending": 2, "n_delayed": 3, "n_active": 1, "completed": 2, "dead": 1, "cancelled": 1}, 0),
        ({"enqueued": 3, "requeued": 1, "dead": 1, "n_dead": 0, "purged": 1, "dropped": 1, "completed": 1}, 0),
        ({"enqueued": 2, "completed": 1}, 1),
        ({"enqueued": 1, "completed": 2}, -1),
        ({"enqueued": 1, "completed": 1, "n_completed": 1}, 0),
        ({"enqueued": 1, "dead": 1, "n_dead": 1, "retried": 5, "snoozed": 5, "released": 5, "promoted": 9}, 0),
    ],
)
def test_unaccounted_counts_jobs_that_are_neither_live_nor_ended(given: dict[str, int], missing: int) -> None:
    """Stored completed and dead jobs are counted once, in the totals."""
    assert unaccounted(*counts_and_totals(**given)) == missing
