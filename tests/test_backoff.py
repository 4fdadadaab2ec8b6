"""Backoff policies: retry delays, caps and jitter."""

import math
import os
import random
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from batchq import App, Retry, backoff
from batchq.backoff import DEFAULT, DEFAULT_CAP_MS, Called, Curve, as_backoff, exponential, fixed, full_jitter
from batchq.core.formats.states import State
from batchq.errors import ConfigError

SECONDS = st.one_of(st.integers(0, 10**7), st.floats(0, 1e7))
ATTEMPTS = st.one_of(st.integers(1, 80), st.integers(1, 10**9))


@st.composite
def curves(draw: st.DrawFn) -> Curve:
    """Generate any valid declarative policy."""
    cap = draw(SECONDS)
    jitter = draw(st.one_of(st.sampled_from([0, 0.2, 0.5, 1.0]), st.floats(0, 1)))
    kind = draw(st.sampled_from(["fixed", "exponential", "list"]))
    if kind == "fixed":
        policy = fixed(draw(SECONDS), cap=cap, jitter=jitter)
    elif kind == "exponential":
        policy = exponential(draw(SECONDS), cap=cap, jitter=jitter)
    else:
        made = as_backoff(draw(st.lists(SECONDS, min_size=1, max_size=5)))
        assert isinstance(made, Curve)
        policy = made
    if draw(st.booleans()):
        spread = full_jitter(policy)
        assert isinstance(spread, Curve)
        policy = spread
    return policy


# -- delays ---------------------------------------------------------------------------------------------------------


def test_exponential_doubles_from_its_base_to_its_cap() -> None:
    policy = exponential(1.5, cap=60, jitter=0)
    assert [policy.delay_ms(n) for n in range(1, 9)] == [1500, 3000, 6000, 12_000, 24_000, 48_000, 60_000, 60_000]


def test_fixed_delay_is_the_same_for_every_attempt() -> None:
    assert {fixed(2.5).delay_ms(n) for n in (1, 2, 3, 1000)} == {2500}


def test_list_repeats_its_last_delay() -> None:
    policy = as_backoff([1, 0.5, timedelta(minutes=2)])
    assert [policy.delay_ms(n) for n in (1, 2, 3, 4, 99)] == [1000, 500, 120_000, 120_000, 120_000]


def test_listed_delay_is_not_limited_by_the_default_cap() -> None:
    assert as_backoff([7200]).delay_ms(1) == 7_200_000


def test_default_is_exponential_from_a_second_to_an_hour() -> None:
    assert DEFAULT.range_ms(1) == (800, 1200)
    assert DEFAULT.range_ms(13) == (2_880_000, 4_320_000)
    assert DEFAULT.cap_ms == DEFAULT_CAP_MS == 3_600_000


@pytest.mark.parametrize("attempt", [64, 65, 66, 1000, 10**6, 10**12])
@pytest.mark.parametrize("base", [0.001, 1, 3600])
def test_high_attempt_number_gets_the_cap_without_overflow(attempt: int, base: float) -> None:
    assert exponential(base, cap=300, jitter=0).delay_ms(attempt) == 300_000


def test_base_of_zero_stays_zero() -> None:
    assert {exponential(0, jitter=1.0).delay_ms(n) for n in (1, 2, 70)} == {0}


@pytest.mark.parametrize("attempt", [0, -1, -(10**6)])
def test_attempt_below_one_counts_as_the_first(attempt: int) -> None:
    """The attempt number of a requeued job can be 0."""
    assert exponential(1, jitter=0).delay_ms(attempt) == 1000
    assert as_backoff([5, 6]).delay_ms(attempt) == 5000


@given(curves(), ATTEMPTS, st.randoms(use_true_random=False))
@pytest.mark.gate
def test_delay_is_whole_never_negative_and_within_its_range(policy: Curve, attempt: int, rng: random.Random) -> None:
    low, high = policy.range_ms(attempt)
    delay = policy.delay_ms(attempt, None, rng)
    assert type(delay) is int
    assert 0 <= low <= delay <= high
    assert policy.base_ms(attempt) <= policy.cap_ms


@pytest.mark.gate
@given(curves(), ATTEMPTS)
def test_cap_is_applied_before_jitter(policy: Curve, attempt: int) -> None:
    _, high = policy.range_ms(attempt)
    assert high <= math.ceil(policy.cap_ms * (1 + policy.jitter))


@given(SECONDS, SECONDS, st.integers(1, 100))
def test_exponential_delay_never_decreases(base: float, cap: float, attempt: int) -> None:
    policy = exponential(base, cap=cap, jitter=0)
    assert policy.delay_ms(attempt) <= policy.delay_ms(attempt + 1)


# -- jitter --------------------------------------------------------------------------------------------------------


def test_proportional_jitter_covers_its_range_including_both_ends() -> None:
    policy = exponential(4, jitter=0.2)
    assert policy.range_ms(1) == (3200, 4800)
    rng = random.Random(1)
    drawn = {policy.delay_ms(1, None, rng) for _ in range(60_000)}
    assert (min(drawn), max(drawn)) == (3200, 4800)
    assert drawn == set(range(3200, 4801))


def test_capped_delay_is_jittered_around_the_cap() -> None:
    policy = exponential(1, cap=4, jitter=0.2)
    assert policy.range_ms(20) == (3200, 4800)


def test_full_jitter_is_zero_to_the_delay_both_ends_included() -> None:
    policy = full_jitter(exponential(0.05, jitter=0.2))
    rng = random.Random(2)
    drawn = Counter(policy.delay_ms(1, None, rng) for _ in range(20_000))
    assert set(drawn) == set(range(51))
    assert max(drawn.values()) < 2 * min(drawn.values())


def test_proportional_jitter_of_one_is_zero_to_twice_the_delay() -> None:
    policy = fixed(0.02, jitter=1)
    rng = random.Random(3)
    assert {policy.delay_ms(1, None, rng) for _ in range(5000)} == set(range(41))


def test_full_jitter_accepts_a_list_or_a_function() -> None:
    rng = random.Random(4)
    assert {full_jitter([0.003]).delay_ms(1, None, rng) for _ in range(500)} == {0, 1, 2, 3}
    assert {full_jitter(lambda attempt, error: 0.003).delay_ms(1, None, rng) for _ in range(500)} == {0, 1, 2, 3}


def test_same_seed_gives_the_same_delays() -> None:
    one, two = ([DEFAULT.delay_ms(n, None, random.Random(7)) for n in range(1, 30)] for _ in range(2))
    assert one == two
    assert one != [DEFAULT.delay_ms(n, None, random.Random(8)) for n in range(1, 30)]


@pytest.mark.process
def test_reseeded_forked_children_get_different_delays() -> None:
    drawn = []
    for _ in range(2):
        read, write = os.pipe()
        pid = os.fork()
        if pid == 0:
            backoff.reseed()
            os.write(write, repr([DEFAULT.delay_ms(10) for _ in range(8)]).encode())
            os._exit(0)
        os.close(write)
        with os.fdopen(read, "rb") as pipe:
            drawn.append(pipe.read())
        os.waitpid(pid, 0)
    assert drawn[0]
    assert drawn[0] != drawn[1]


# -- function policies ----------------------------------------------------------------------------------------------


def test_function_gets_the_attempt_and_the_error() -> None:
    seen: list[Any] = []

    def policy(attempt: int, error: BaseException | None) -> float:
        seen.append((attempt, error))
        return attempt * 1.5

    made = as_backoff(policy)
    assert isinstance(made, Called)
    error = KeyError("x")
    assert made.delay_ms(3, error) == 4500
    assert seen == [(3, error)]
    assert as_backoff(lambda attempt, error: timedelta(milliseconds=70)).delay_ms(1) == 70
    assert as_backoff(lambda attempt, error: 10**30).delay_ms(1) == 3660 * 86_400_000
    assert as_backoff(lambda attempt, error: -5).delay_ms(1) == 0


@pytest.mark.parametrize("answer", [math.nan, math.inf, "5", None])
def test_function_that_returns_an_invalid_duration_is_refused(answer: Any) -> None:
    with pytest.raises(ConfigError):
        as_backoff(lambda attempt, error: answer).delay_ms(1)


# -- validation and stated delays -----------------------------------------------------------------------------------

INVALID_SECONDS = [-1, -0.001, math.nan, math.inf, -math.inf, True, "1", None, timedelta(seconds=-1)]


@pytest.mark.parametrize("bad", INVALID_SECONDS)
def test_invalid_base_or_cap_is_refused_when_the_policy_is_created(bad: Any) -> None:
    makers: list[Callable[[], object]] = [
        lambda: fixed(bad),
        lambda: exponential(bad),
        lambda: as_backoff([1, bad]),
    ]
    if bad is not None:
        makers += [lambda: fixed(1, cap=bad), lambda: exponential(1, cap=bad)]
    for make in makers:
        with pytest.raises(ConfigError, match="backoff"):
            make()


@pytest.mark.parametrize("bad", [-0.01, 1.01, 20, math.nan, math.inf, True, "0.2", None])
def test_jitter_outside_zero_to_one_is_refused(bad: Any) -> None:
    makers: list[Callable[[], object]] = [lambda: fixed(1, jitter=bad), lambda: exponential(1, jitter=bad)]
    for make in makers:
        with pytest.raises(ConfigError, match=r"jitter.*0\.2"):
            make()


@pytest.mark.parametrize("bad", [[], (), "1s", b"1", 5, None, object()])
def test_invalid_policy_is_refused(bad: Any) -> None:
    with pytest.raises(ConfigError, match="backoff"):
        as_backoff(bad)


def test_as_backoff_returns_a_policy_unchanged() -> None:
    policy = exponential(2)
    assert as_backoff(policy) is policy


@pytest.mark.parametrize(
    ("backoff", "error", "seconds"),
    [
        (fixed(7200), OSError(), 7200),
        (exponential(7200, jitter=0), OSError(), 7200),
        (lambda attempt, error: 7200, OSError(), 7200),
        (None, Retry(after=7200), 7200),
        (fixed(1), Retry(after=7200), 7200),
        ([1, 2], Retry(after=7200), 7200),
        (lambda attempt, error: 1, Retry(after=7200), 7200),
        (fixed(7200, cap=60), OSError(), 60),
        (full_jitter(exponential(1, cap=3600)), Retry(after=7200), 3600),
    ],
)
def test_explicit_delay_is_limited_only_by_an_explicit_cap(backoff, error, seconds):
    app = App("memory:")

    @app.job(backoff=backoff)
    def fail():
        raise error

    with app.testing() as jobs:
        fail.enqueue()
        assert jobs.run_pending()[0].outcome.delay_ms == seconds * 1000


JOBS = 2_000
#: The default policy waits 1 s before the first retry and 2 s before the second, with 20% jitter.
FIRST_RETRY_MS, SECOND_RETRY_MS = (800, 1200), (1600, 2400)


def delays_ms(app: App) -> list[int]:
    """Return the time until each delayed job is due."""
    now = app.store.now_ms()
    return [job.since_ms - now for job in app.jobs(state=State.DELAYED)]


def check_spread(times: list[int], low: int, high: int) -> None:
    """Check that the times are spread evenly over 20 slices of the range."""
    assert len(times) == JOBS
    assert low <= min(times) <= low + 4
    assert high - 4 <= max(times) <= high + 1
    slices = Counter(min(19, (at - low) * 20 // (high - low)) for at in times)
    share = JOBS / 20
    # Allow four standard deviations, which uniform data exceeds in about one run in a thousand.
    assert max(slices.values()) < share + 4 * share**0.5
    assert min(slices.values()) > share - 4 * share**0.5
    mean = sum(times) / JOBS
    assert mean == pytest.approx((low + high) / 2, rel=0.01)


@pytest.mark.gate
def test_retries_of_simultaneous_failures_are_spread_evenly(monkeypatch) -> None:
    monkeypatch.setattr("batchq.backoff._shared", random.Random(1))
    app = App("memory:")

    @app.job
    def deliver(number: int) -> None:
        raise OSError("no route")

    with app.testing() as jobs:
        deliver.enqueue_many((n,) for n in range(JOBS))
        assert len(jobs.run_pending(JOBS + 1)) == JOBS
        first = delays_ms(app)
        check_spread(first, *FIRST_RETRY_MS)
        # The worst case: all jobs fail at the same moment again.
        jobs.advance(1.3)
        jobs.run_pending(JOBS + 1)
        check_spread(delays_ms(app), *SECOND_RETRY_MS)
        peak = max(Counter(at // 10 for at in first).values())
        assert peak < JOBS * 10 / (FIRST_RETRY_MS[1] - FIRST_RETRY_MS[0]) * 1.5
