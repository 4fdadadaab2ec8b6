"""Reads the ids of the jobs in a state, page by page. A cursor keeps its place while other jobs come and go."""

import re
from typing import NamedTuple

from batchq.core.storage.monitor import PRIVATE_SUFFIX
from batchq.errors import ConfigError, StoreCorrupt
from batchq.stores.redis import codec
from batchq.stores.redis.base import RedisBase
from batchq.stores.redis.executor import Command, Reply
from batchq.stores.redis.scripts import Arg
from batchq.stores.redis.version import check_version

#: The lowest score in `prioritized` of a job that is claimed after those in `pending`. See lua/lib/ready.lua.
LOW_PRIORITY_SCORE = 2**40
#: The parts of the pending jobs, in the order in which they are listed.
_HIGH_PRIORITY, _PLAIN, _LOW_PRIORITY, _GROUPED = range(4)
#: How many positions of `pending` one call searches for a cursor's place, in each direction.
_SEARCH_SPAN = 1000
#: The size of one anchor. See lua/read/pending.lua.
_ANCHOR_BYTES = 6

# A damaged score may be a fraction, or infinite.
_SORTED_CURSOR = re.compile(r"(-?(?:inf|[0-9]{1,30}(?:\.[0-9]{1,30})?(?:e[+-]?[0-9]{1,3})?)):(.*)", re.DOTALL)
_PENDING_CURSOR = re.compile(rf"([0-3]):([0-9]{{1,18}})(?:[:{PRIVATE_SUFFIX}]((?:[0-9a-f]{{2}})+))?")


class _Place(NamedTuple):
    """Where a page of pending jobs starts."""

    part: int
    offset: int = 0
    #: Finds the place after the offset has shifted.
    anchor: bytes = b""

    @classmethod
    def parse(cls, cursor: str) -> _Place:
        if not (fields := _PENDING_CURSOR.fullmatch(cursor or "0:0")):
            raise _invalid_cursor(cursor)
        return cls(int(fields[1]), int(fields[2]), bytes.fromhex(fields[3] or ""))

    def as_cursor(self) -> str:
        if self.part > _GROUPED:
            return ""
        if not self.anchor:
            return f"{self.part}:{self.offset}"
        separator = PRIVATE_SUFFIX if self.part == _GROUPED else ":"
        return f"{self.part}:{self.offset}{separator}{self.anchor.hex()}"


class RedisPaging(RedisBase):
    def _query(self, queue: str, *commands: Command) -> list[Reply]:
        """Run read commands on a queue, and check its format version in the same round trip."""
        key = self._keys.of(queue, "version")
        try:
            *replies, stored = self._redis.run(*commands, ("GET", key))
        except StoreCorrupt:
            # A newer format may use other key types.
            check_version(key, self._redis.run(("GET", key))[0])
            raise
        check_version(key, stored)
        return replies

    def _workers(self, queue: str, last_rank: int = -1) -> list[str]:
        [workers] = self._query(queue, ("ZRANGE", self._keys.of(queue, "leases"), 0, last_rank))
        return [worker.decode() for worker in workers]

    def _page_pending(self, queue: str, cursor: str, limit: int) -> tuple[list[str], str]:
        readers = self._page_prioritized, self._page_plain, self._page_prioritized, self._page_grouped
        place = _Place.parse(cursor)
        ids: list[str] = []
        while place.part <= _GROUPED and len(ids) < limit:
            found, place = readers[place.part](queue, place, limit - len(ids))
            ids += found
        return ids, place.as_cursor()

    def _page_prioritized(self, queue: str, place: _Place, limit: int) -> tuple[list[str], _Place]:
        if place.anchor:
            ids, scores, cursor = self._page_sorted(queue, "prioritized", codec.text(place.anchor), limit)
        else:
            start = "" if place.part == _HIGH_PRIORITY else f"{LOW_PRIORITY_SCORE}:"
            ids, scores, cursor = self._page_sorted(queue, "prioritized", start, limit, skip=place.offset)
        if place.part == _HIGH_PRIORITY:
            ids = [job_id for job_id, score in zip(ids, scores, strict=True) if float(score) < LOW_PRIORITY_SCORE]
        if len(ids) < limit:
            return ids, _Place(place.part + 1)
        return ids, _Place(place.part, place.offset + limit, cursor.encode())

    def _page_plain(self, queue: str, place: _Place, limit: int) -> tuple[list[str], _Place]:
        offset, anchors, members = self._find_plain_page(queue, place, limit)
        ids = list(map(codec.text, members))
        if not anchors:
            return ids, _Place(_LOW_PRIORITY)
        return ids, _Place(_PLAIN, offset, bytes.fromhex(anchors.decode()))

    def _find_plain_page(self, queue: str, place: _Place, limit: int) -> Reply:
        """See lua/read/pending.lua. If every anchor has left, this starts again at the front, and so misses no job."""

        def read(start: int, span: int, anchors: bytes = place.anchor) -> Reply:
            return self._redis.run_script("read/pending", queue, [limit, start, span, anchors.hex()])

        if not place.anchor:
            return read(place.offset, 0)
        # The page's first job has usually stayed, and has moved by less than a page.
        start = max(0, place.offset - limit)
        reply = read(start, place.offset - start + 1, place.anchor[:_ANCHOR_BYTES])
        if len(reply) > 1:
            return reply
        # Released jobs move the place a little towards the back. All other changes move it towards the front.
        end = place.offset + _SEARCH_SPAN
        while end > 0:
            start = max(0, end - 2 * _SEARCH_SPAN)
            reply = read(start, end - start)
            if len(reply) > 1:
                return reply
            [length] = reply
            end = min(start, length)
        return read(0, 0)

    def _page_grouped(self, queue: str, place: _Place, limit: int) -> tuple[list[str], _Place]:
        low, skip = (b"(" + place.anchor, 0) if place.anchor else (b"-", place.offset)
        [members] = self._query(queue, ("ZRANGEBYLEX", self._keys.of(queue, "grouped"), low, "+", "LIMIT", skip, limit))
        ids = [codec.text(grouped_id(member)) for member in members]
        if len(ids) < limit:
            return ids, _Place(_GROUPED + 1)
        return ids, _Place(_GROUPED, place.offset + limit, members[-1])

    def _page_active(self, queue: str, cursor: str, limit: int) -> tuple[list[str], str]:
        """Page through the active jobs by worker and id. The cursor is the last one seen."""
        if cursor and "\n" not in cursor:
            raise _invalid_cursor(cursor)
        workers = self._workers(queue)
        sets = (
            self._query(queue, *(("SMEMBERS", self._keys.of(queue, "active", worker)) for worker in workers))
            if workers
            else []
        )
        all_claims = [f"{w}\n{codec.text(item)}" for w, held in zip(workers, sets, strict=True) for item in held]
        page = sorted(claim for claim in all_claims if claim > cursor)[:limit]
        more = len(page) == limit
        return [claim.partition("\n")[2] for claim in page], page[-1] if more else ""

    def _page_sorted(
        self, queue: str, name: str, cursor: str, limit: int, *, descending: bool = False, skip: int = 0
    ) -> tuple[list[str], list[Reply], str]:
        """Return ids and scores. The cursor is the last one seen, as `<score>:<id>`."""
        first_page = "inf:" if descending else "-inf:"
        if not (fields := _SORTED_CURSOR.fullmatch(cursor or first_page)):
            raise _invalid_cursor(cursor)
        argv: list[Arg] = [name, limit, int(descending), *fields.groups(), skip]
        flat = self._redis.run_script("read/sorted", queue, argv)
        ids, scores = list(map(codec.text, flat[::2])), flat[1::2]
        return ids, scores, f"{float(scores[-1]):.17g}:{ids[-1]}" if len(ids) == limit else ""


def grouped_id(member: bytes) -> bytes:
    """Return the job's id in a member of `grouped`. See lua/lib/groups.lua."""
    return member.partition(b"\0")[2][16:]


def _invalid_cursor(cursor: str) -> ConfigError:
    return ConfigError(f"cursor: {cursor!r:.60} is not valid for this store. Use the previous page's cursor.")
