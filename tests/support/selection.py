"""The files of the default set."""

from functools import cache

from tests.support import ROOT


@cache
def default_files():
    lines = (ROOT / "tests/default.txt").read_text().splitlines()
    return {ROOT / "tests" / line for line in lines if line and not line.startswith("#")}
