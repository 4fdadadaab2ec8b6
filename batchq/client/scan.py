"""Finds the jobs that match a `Selection`. A scan reads outlines, and decodes only the jobs that it has to."""

import heapq
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import dropwhile, groupby, islice, product
from typing import NamedTuple

from batchq import log
from batchq.client.visits import Visits
from batchq.core.formats.states import State
from batchq.core.handlers.registry import Registry
from batchq.core.reporting.selection import Outline, Selection, is_exact_match, may_contain
from batchq.core.storage.chunks import chunked
from batchq.core.storage.store import MAX_JOBS, Store
from batchq.errors import ConfigError
from batchq.job import Job

#: One page examines about this many jobs at most.
SEARCH_LIMIT = 5_000
#: A page does not decode larger jobs, unless the filter needs them.
LARGE_BYTES = 32 << 10

# The lookahead rejects offsets that are too large for Redis.
_CURSOR = re.compile(r"([a-z]+)~([^~]*)~([0-9]{1,7})~(?!(?:\d:)?\d{18})([ -~\n]*)")
_SEARCH_CURSOR = re.compile(r"([0-9]{1,7})~(.*)", re.DOTALL)


class Match(NamedTuple):
    outline: Outline
    #: None if the job was not decoded.
    job: Job | None = None


class ScanPage(NamedTuple):
    jobs: list[Match]
    #: Empty after the last page.
    cursor: str
    examined: int
    #: See `Scan.unexamined`.
    unexamined: int = 0


class _Position(NamedTuple):
    """Where a job is: `skip` jobs after the store's `cursor`. Dead jobs of all queues are one list, with no `queue`."""

    state: str = ""
    queue: str = ""
    skip: int = 0
    cursor: str = ""


@dataclass(frozen=True)
class Scan:
    """The jobs in these queues and states that match. A job that changes state may be seen in each, or in none."""

    store: Store
    queues: Sequence[str]
    states: Sequence[State]
    selection: Selection = field(default_factory=Selection)
    #: The app's handlers, for filters by argument or endpoint.
    registry: Registry | None = None
    #: The queue and id of each job that was left out so far, because only its unknown handler could tell if it matches.
    unexamined: set[tuple[str, str]] = field(default_factory=set, compare=False)

    @cached_property
    def _now_ms(self) -> int:
        return self.store.now_ms() if self.selection.needs_clock else 0

    def read(
        self,
        queue: str,
        state: State,
        cursor: str,
        limit: int,
        *,
        decode: bool = False,
        newest_first: bool = False,
        visits: Visits | None = None,
    ) -> tuple[list[Match], str]:
        """Examine up to `limit` jobs of one list. Return the matches, and the next cursor or "" at the end."""
        outlines, cursor = self.store.monitor().outlines(queue, state, cursor, limit, newest_first=newest_first)
        unvisited = outlines if visits is None else visits.unvisited(outlines)
        return self._filter(unvisited, decode=decode), "" if self._is_past(outlines) else cursor

    def matches(self, *, decode: bool = False, page_size: int = MAX_JOBS) -> Iterator[Match]:
        """Yield every match, by queue and then by state."""
        for queue, state in product(self.queues, self.states):
            visits = Visits(self.store, queue, state)
            yield from self.matches_in(queue, state, visits, decode=decode, page_size=page_size)

    def decoded(self) -> Iterator[Job]:
        """Yield the job of every match that can be decoded."""
        return (match.job for match in self.matches(decode=True) if match.job is not None)

    def matches_in(
        self, queue: str, state: State, visits: Visits, *, decode: bool, page_size: int = MAX_JOBS
    ) -> Iterator[Match]:
        """Yield the matches in one list that have not been visited."""
        cursor = ""
        while True:
            found, cursor = self.read(queue, state, cursor, page_size, decode=decode, visits=visits)
            yield from found
            if not cursor:
                return

    def newest_dead(self, page_size: int) -> Iterator[Job]:
        """Yield the dead jobs that match, newest first across queues."""
        outlines = (one for _, one in self._walk_dead("", page_size))
        for chunk in chunked(outlines, lambda one: one.size, page_size):
            yield from (one.job for one in self._filter(chunk, decode=True) if one.job)

    def outlines(self, queue: str, state: State) -> Iterator[Outline]:
        """Yield the outlines of the matches in one list, newest first."""
        cursor = ""
        visits = Visits(self.store, queue, state)
        while True:
            page, cursor = self.store.monitor().outlines(queue, state, cursor, MAX_JOBS, newest_first=True)
            # Ended jobs never move towards the old end of their list, so none can be read again.
            unvisited = page if state in (State.DEAD, State.COMPLETED) else visits.unvisited(page)
            yield from (match.outline for match in self._filter(unvisited)) if self.selection else unvisited
            if not cursor or self._is_past(page):
                return

    def among(self, queue: str, state: State, ids: Sequence[str]) -> Iterator[Outline]:
        """Yield the matches among jobs that were listed in `state`. Unfinished jobs may have changed state since."""
        monitor, selection = self.store.monitor(), self.selection
        for chunk in chunked(ids, len):
            outlines = monitor.outlines_of(queue, state, chunk)
            matches = [one for one in outlines if selection.wants_outline(one, self._now_ms)]
            if selection.needs_job:
                jobs = monitor.read(queue, [one.id for one in self._candidates(matches)])
                wanted = {job.id for job in jobs if self._wants(job)}
                matches = [one for one in matches if one.id in wanted]
            yield from matches

    def _is_past(self, outlines: list[Outline]) -> bool:
        """Return whether no job after these can match."""
        last = self._decode(outlines[-1:]) if self.selection.due_ms is not None else []
        return any(one.job and self.selection.is_past(one.job, self._now_ms) for one in last)

    def _wants(self, job: Job) -> bool:
        is_match = self.selection.examine(job, self._now_ms, self.registry)
        if is_match is None:
            self.unexamined.add((job.queue, job.id))
        return bool(is_match)

    def log_unexamined(self) -> None:
        if self.unexamined:
            log.event("warning", "jobs_not_examined", jobs=len(self.unexamined), why=self.remedy)

    @property
    def remedy(self) -> str:
        """Why jobs were not examined, and what to do about it."""
        if self.selection.endpoint is not None:
            return "Their handlers may not be webhook handlers. Use the app that has them, or also filter by handler."
        return "Their handlers' parameters are unknown. Use the app that has them, or try both keyword and position."

    def _filter(self, outlines: list[Outline], *, decode: bool = False) -> list[Match]:
        selection, now_ms = self.selection, self._now_ms
        if selection:
            outlines = [one for one in outlines if selection.wants_outline(one, now_ms)]
        if selection.needs_job:
            return [one for one in self._decode(self._candidates(outlines)) if one.job and self._wants(one.job)]
        return self._decode(outlines) if decode else list(map(Match, outlines))

    def _candidates(self, outlines: list[Outline]) -> list[Outline]:
        """Leave out the jobs whose stored text shows that the search cannot find them."""
        if (text := self.selection.search) is None:
            return outlines
        rows, misses = self.store.monitor().rows, set[Outline]()
        for queue in {one.queue for one in outlines}:
            for chunk in chunked((one for one in outlines if one.queue == queue), lambda one: one.size):
                stored = zip(chunk, rows(queue, [one.id for one in chunk]), strict=True)
                misses.update(one for one, row in stored if not may_contain(one, row, text))
        return [one for one in outlines if one not in misses]

    def _decode(self, outlines: Sequence[Outline]) -> list[Match]:
        """Read these jobs in full. Those that have changed state meanwhile are left out."""
        lists: dict[tuple[str, State], list[str]] = {}
        for one in outlines:
            lists.setdefault((one.queue, one.state), []).append(one.id)
        read = self.store.monitor().read
        jobs = {(queue, state, job.id): job for (queue, state), ids in lists.items() for job in read(queue, ids, state)}
        return [Match(one, job) for one in outlines if (job := jobs.get((one.queue, one.state, one.id)))]

    def page(self, cursor: str, size: int) -> ScanPage:
        """Return up to `size` matches, by state and then by queue. Dead jobs come newest first across queues.

        A page that reaches SEARCH_LIMIT is short, but has a cursor.
        """
        step = MAX_JOBS if self.selection else size + 1
        found: list[Match] = []
        examined = 0
        for chunk in chunked(self._walk(self._parse(cursor), step), lambda entry: entry[1].size, step):
            matching = {one.outline: one for one in self._filter([outline for _, outline in chunk])}
            for position, outline in chunk:
                if examined == SEARCH_LIMIT or (outline in matching and len(found) == size):
                    following = "~".join(map(str, position))
                    return ScanPage(self._with_small_jobs(found), following, examined, len(self.unexamined))
                examined += 1
                if outline in matching:
                    found.append(matching[outline])
        return ScanPage(self._with_small_jobs(found), "", examined, len(self.unexamined))

    def search_page(self, cursor: str, size: int) -> ScanPage:
        """Like `page`, but among each SEARCH_LIMIT jobs, the exact matches of a search come first.

        The cursor is that of the first of those jobs, after the number of their matches to skip.
        """
        if (text := self.selection.search) is None:
            return self.page(cursor, size)
        parts = _SEARCH_CURSOR.fullmatch(cursor)
        skip, start = (int(parts[1]), parts[2]) if parts else (0, cursor)
        walk = self._walk(self._parse(start), MAX_JOBS)
        exact: list[Outline] = []
        partial: list[Outline] = []
        examined = 0
        for chunk in chunked((one for _, one in islice(walk, SEARCH_LIMIT)), lambda one: one.size):
            examined += len(chunk)
            for outline, job in self._filter(chunk):
                (exact if job and is_exact_match(job, text) else partial).append(outline)
            if len(exact) > skip + size:
                break
        if len(exact) + len(partial) > skip + size:
            following = f"{skip + size}~{start}"
        else:
            following = next(("~".join(map(str, position)) for position, _ in walk), "")
        return ScanPage(self._decode((exact + partial)[skip : skip + size]), following, examined, len(self.unexamined))

    def _with_small_jobs(self, found: list[Match]) -> list[Match]:
        undecoded = [one.outline for one in found if one.job is None]
        small = [outline for outline in undecoded if outline.size <= LARGE_BYTES]
        decoded = {one.outline: one for one in self._decode(small)}
        return [decoded.get(one.outline, one) for one in found]

    def _parse(self, cursor: str) -> _Position:
        if not cursor:
            return _Position(self.states[0])
        if not (parts := _CURSOR.fullmatch(cursor)) or parts[1] not in self.states:
            raise ConfigError(f"Invalid cursor {cursor!r:.60}. Start again from the first page.")
        return _Position(parts[1], parts[2], int(parts[3]), parts[4])

    def _walk(self, start: _Position, step: int) -> Iterator[tuple[_Position, Outline]]:
        """Yield every job from `start` on, with its position."""
        for state in dropwhile(lambda one: one != start.state, self.states):
            later = self.queues
            if state == start.state:
                later = [name for name in self.queues if name >= start.queue]
            for queue in [""] if state is State.DEAD else later:
                _, _, skip, cursor = start if (state, queue) == start[:2] else _Position()
                jobs = self._walk_list(queue, state, cursor, step) if queue else self._walk_dead(cursor, step)
                yield from islice(jobs, skip, None)

    def _walk_list(self, queue: str, state: State, cursor: str, step: int) -> Iterator[tuple[_Position, Outline]]:
        while True:
            outlines, following = self.store.monitor().outlines(queue, state, cursor, step, newest_first=True)
            yield from ((_Position(state, queue, index, cursor), one) for index, one in enumerate(outlines))
            if not (cursor := following):
                return

    def _walk_dead(self, cursor: str, step: int) -> Iterator[tuple[_Position, Outline]]:
        step = min(step, max(50, step // max(1, len(self.queues))))
        lists = [(one for _, one in self._walk_list(queue, State.DEAD, cursor, step)) for queue in self.queues]
        merged = heapq.merge(*lists, key=lambda one: -one.since_ms)
        for died_ms, outlines in groupby(merged, key=lambda one: one.since_ms):
            yield from ((_Position(State.DEAD, "", index, f"@{died_ms}"), one) for index, one in enumerate(outlines))
