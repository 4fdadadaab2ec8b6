"""Encoding of Redis commands."""

import hiredis
import pytest

from batchq.stores.redis.scripts import Keys, shipped
from batchq.stores.redis.transport.link import _pack


@pytest.mark.parametrize("argv", [[], [1, "é\n", b"\r\n\xff", b""]])
@pytest.mark.parametrize("script", ["claim", "acknowledge", "pause"])
def test_cached_keys_are_encoded_like_any_others(script, argv):
    keys = Keys("bq")
    for queue, worker in [("a", "w1"), ("a", "w2"), ("b", "w1"), ("a", "w1")]:
        command = keys.call(shipped(script), queue, argv, worker)
        assert _pack(command) == hiredis.pack_command(command)
