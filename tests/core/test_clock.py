"""Due times and the manual clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from batchq.core.util.clock import MAX_FIRE_MS, ManualClock, due_ms, fire_ms


@given(st.integers(0, MAX_FIRE_MS * 1000), st.integers(0, 10**9))
def test_rounding_never_makes_a_job_due_early(now_us: int, delay_ms: int) -> None:
    fire = fire_ms(now_us, delay_ms)
    assert fire * 1000 >= now_us + delay_ms * 1000
    assert fire * 1000 < now_us + delay_ms * 1000 + 1000
    assert due_ms(now_us) * 1000 <= now_us
    assert due_ms(fire * 1000) >= fire > due_ms(fire * 1000 - 1)


def test_latest_due_time_and_its_sequence_number_fit_a_double() -> None:
    """A score is fire_ms * 4096 + seq, and doubles are exact up to 2^53."""
    assert MAX_FIRE_MS * 4096 + 4095 == 2**53 - 1
    assert float(MAX_FIRE_MS * 4096 + 4095) != float(MAX_FIRE_MS * 4096 + 4094)


def test_manual_clock_moves_only_when_advanced() -> None:
    clock = ManualClock(5)
    assert (clock.now_us(), clock.now_us()) == (5000, 5000)
    before = clock.monotonic()
    clock.advance(1.5)
    assert clock.now_us() == 6500
    assert clock.monotonic() - before == pytest.approx(0.0015)
