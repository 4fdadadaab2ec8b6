"""Chooses the release for which `.ci/run` runs a test. The others are marked as slow, and run in `.ci/matrix`."""

import pytest


def oldest_in_gate(releases):
    """Use this for stored data, because the oldest differs most from what the current code writes."""
    return [releases[0], *(pytest.param(release, marks=pytest.mark.slow) for release in releases[1:])]
