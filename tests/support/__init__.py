"""Servers, proxies, rigs and fixtures that the tests of several folders share."""

from pathlib import Path

#: The top of the checkout.
ROOT = Path(__file__).parents[2]
