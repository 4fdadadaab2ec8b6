"""When a handler's run time counts as changed by a deployment."""

import pytest

from batchq.features.history.handlers import Figures, HandlerSummary


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        ((14, 0.05), (14, 0.09), None),
        ((5000, 0.05), (5000, 0.5), None),
        ((5000, 100), (14, 900), None),
        ((14, 100), (5000, 900), None),
        ((5000, 1000), (5000, 1100), None),
        ((50, 100), (50, 200), 2),
        ((50, 200), (50, 100), 0.5),
    ],
)
def test_change_needs_enough_runs_and_a_real_difference(before, after, change):
    # v0 has enough runs, but must not be compared when v1 or v2 has too few.
    counts = {"v0": (5000, 1), "v1": before, "v2": after}
    releases = {name: Figures(count, 0, p95_ms, p95_ms, 0, 0) for name, (count, p95_ms) in counts.items()}
    assert HandlerSummary("default", "send", releases["v2"], [], releases).as_dict()["p95_change"] == change
