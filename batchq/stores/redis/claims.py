"""Asks for claims and decodes them. Large rows are read with a command, because Lua copies and hashes every string."""

from contextlib import suppress
from dataclasses import dataclass

from batchq.core.formats.states import ResultCode
from batchq.core.storage.store import MAX_BYTES
from batchq.core.util.clock import monotonic
from batchq.errors import StoreError
from batchq.job import Claims
from batchq.stores.redis import codec
from batchq.stores.redis.executor import Command, Executor, Reply
from batchq.stores.redis.scripts import Arg, Keys

#: A script returns rows at about this rate, and a plain command at several times that.
_SCRIPT_BYTES_PER_S = 600 << 20
#: Reading less than this separately saves nothing, however near the server is.
_MIN_OMITTED_BYTES = 128 << 10
#: How often a process times a round trip, at most. The fastest one counts, because a busy host delays the others.
_MAX_PROBES = 8
#: In the reply of lua/claim.lua, the position of the first job's row, and the number of values for each job.
_FIRST_ROW, _VALUES = 4, 4


@dataclass(slots=True)
class ClaimReader:
    """The script omits rows only if returning them would take longer than another round trip."""

    _redis: Executor
    _keys: Keys
    #: The size of rows from which that is so. No claim is larger than the default.
    break_even_bytes: int = MAX_BYTES
    _probes_left: int = _MAX_PROBES

    def args(self, worker: str, want: int, held: int) -> list[Arg]:
        args = codec.claim_args(worker, want, held)
        return [*args, "", self.break_even_bytes] if self.break_even_bytes < MAX_BYTES else args

    def read(self, queue: str, worker: str, reply: Reply) -> Claims:
        """Decode the reply to a claim, after reading the rows that it lacks."""
        rows = reply[_FIRST_ROW::_VALUES]
        if len(rows) < 2 or reply[0] != b"ok":
            return codec.read_claimed(queue, reply)
        if self._probes_left and len(rows[0]) * len(rows) > _MIN_OMITTED_BYTES:
            self._probe(queue, worker)
        if int not in map(type, rows) or self._add_rows(queue, worker, reply):
            return codec.read_claimed(queue, reply)
        # As after a lost reply, the next claim reports these jobs, and the worker releases them.
        self._redis.links.record_lost_reply()
        return Claims(ResultCode.OK)

    def _probe(self, queue: str, worker: str) -> None:
        """Time a round trip to the queue's server."""
        self._probes_left -= 1
        with suppress(StoreError):
            began = monotonic()
            self._redis.run(self._read_lease(queue, worker))
            size = int((monotonic() - began) * _SCRIPT_BYTES_PER_S)
            self.break_even_bytes = min(self.break_even_bytes, max(size, _MIN_OMITTED_BYTES))

    def _read_lease(self, queue: str, worker: str) -> Command:
        return "ZSCORE", self._keys.of(queue, "leases"), worker

    def _add_rows(self, queue: str, worker: str, reply: Reply) -> bool:
        """Replace each length in a reply with its row. Returns False if the rows may not be those that were claimed."""
        places = [place for place in range(_FIRST_ROW, len(reply), _VALUES) if type(reply[place]) is int]
        with suppress(StoreError):
            rows, lease_ends_ms = self._redis.run(
                ("HMGET", self._keys.of(queue, "rows"), *(reply[place - 2] for place in places)),
                self._read_lease(queue, worker),
            )
            for place, row in zip(places, rows, strict=True):
                reply[place] = row
            # Sealing is permanent, so a worker that has a lease after the read still held its jobs during it.
            return float(lease_ends_ms or 0) > 0 and None not in rows
        return False
