"""Chooses the release for which `.ci/run` runs a test, if it runs that test at all. `.ci/matrix` runs the others."""

import pytest


def oldest_in_gate(releases):
    """Use this for stored data, because the oldest differs most from what the current code writes."""
    return [releases[0], *(pytest.param(release, marks=pytest.mark.slow) for release in releases[1:])]
