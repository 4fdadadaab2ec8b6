"""A pool is a fork of the warm server, also in xdist's processes, unless its test is cold."""

import sys

import pytest

from tests.support.pools import on_spool
from tests.support.warm import is_cold

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the server needs Linux")

APP = """
import traceback
print("is warm:", "warm_server" in traceback.extract_stack()[1].filename, flush=True)
"""


@on_spool
@pytest.mark.parametrize("kind", ["usual", pytest.param("cold", marks=pytest.mark.cold)])
def test_pool_is_forked_unless_its_test_is_cold(rig, request, kind):
    rig.app(APP)
    assert f"is warm: {not is_cold(request.node)}" in rig.run_burst().log()
