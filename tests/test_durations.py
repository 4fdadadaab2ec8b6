"""Conversion of durations to milliseconds, including those of Retry and Snooze."""

from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from batchq.errors import ConfigError, Retry, Snooze, milliseconds


@pytest.mark.parametrize(
    ("duration", "expected"),
    [
        (0, 0),
        ("1.5m", 90_000),
        (1, 1000),
        (1.5, 1500),
        (0.0001, 1),
        (0.001001, 2),
        (0.29, 290),
        (1.1, 1100),
        (-3, 0),
        (-0.0, 0),
        (timedelta(days=1, milliseconds=1), 86_400_001),
        (timedelta(microseconds=1), 1),
        (timedelta(seconds=-1), 0),
        (10**15, 10**18),
        (1e300, int(1e300) * 1000),
    ],
)
def test_durations_are_rounded_up_to_milliseconds(duration: Any, expected: int) -> None:
    made = milliseconds(duration)
    assert type(made) is int
    assert made == expected


@given(st.floats(0, 1e9))
def test_duration_is_never_rounded_down_by_a_microsecond(seconds: float) -> None:
    made = milliseconds(seconds)
    assert seconds * 1000 - 0.001 <= made <= seconds * 1000 + 1.001


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf"), "5", "5 weeks", None, True, b"1", [1]])
def test_invalid_duration_is_refused_with_the_option_name(bad: Any) -> None:
    with pytest.raises(ConfigError, match=r"^timeout: "):
        milliseconds(bad, "timeout")


def test_retry_and_snooze_convert_their_delay_to_milliseconds() -> None:
    assert Retry().after_ms is None
    assert Retry(after=0).after_ms == 0
    assert Retry("later", after=timedelta(minutes=1)).after_ms == 60_000
    assert Snooze(0.25).after_ms == 250
    with pytest.raises(ConfigError):
        Snooze(float("inf"))
