"""The random number generator of the chaos tests."""

import os
import random

import pytest


@pytest.fixture
def rng() -> random.Random:
    """Return a generator seeded by CHAOS_SEED, or at random. The seed is printed, so that a failure can be repeated."""
    seed = int(os.environ.get("CHAOS_SEED") or random.SystemRandom().randrange(2**31))
    print(f"CHAOS_SEED={seed}")
    return random.Random(seed)
