"""The files in inbox/new, oldest first for each queue, at a cost per file that does not depend on their number.

A directory has no order, so it is listed once, in slices, and its oldest names are kept for the slices that follow.
They are kept by the tag of their queue, so that a queue that refuses jobs can be passed over. While many files wait
for such a queue, listings are rare, and the logs supply the new files of the others.
"""

import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from heapq import heapify, heappop, heappush

from batchq.core.util.clock import Clock
from batchq.spool.disk import fs
from batchq.spool.disk.folder import Folder, pause_after
from batchq.spool.disk.layout import Layout
from batchq.spool.inbox_format import MAX_FILE_BYTES, parse_file, tag_in, tag_of
from batchq.spool.inbox_log import InboxLogs, Position

#: The most names that one listing keeps. They take about 15 MB.
MAX_NAMES = 100_000
#: Reading a file costs about as much as listing this many.
_READ_COST = 20
#: Stands for the tag of a file whose queue is unknown.
_UNTAGGED = ""


def read_tags(folder: str, name: str, new: str) -> set[str]:
    """Return the tags of a file's queues, or none if it is invalid. Raises FileNotFoundError.

    `new` is the path of new/, which decides whose files are accepted.
    """
    data, _ = fs.read_foreign(os.path.join(folder, name), limit=MAX_FILE_BYTES, owners=fs.owners_of(new))
    try:
        return {tag_of(line.queue) for line in parse_file(data, "0" * 24, 0)}
    except ValueError:
        return set()


class Backlog:
    """Yields the names for which `is_wanted` is true. Hold the inbox's lock. Methods raise OSError."""

    def __init__(self, layout: Layout, is_wanted: Callable[[str], bool], clock: Clock) -> None:
        self._new = Folder(layout.new)
        self._logs = InboxLogs(layout)
        self._is_wanted = is_wanted
        self._clock = clock
        self._heaps: defaultdict[str, list[str]] = defaultdict(list)
        #: By tag, the first name that was not kept, and the first that the listing may have missed. A later name must
        #: wait, because it could overtake.
        self._dropped: dict[str, str] = {}
        self._missed: dict[str, str] = {}
        #: The number of listed files by tag, with None for those that are not wanted.
        self._counts: Counter[str | None] = Counter()
        #: The change time and the tag of each untagged file that was read and had to wait.
        self._read: dict[str, tuple[int, str]] = {}
        self._positions: dict[str, Position] = {}
        self._listing: Iterator[None] | None = None
        self._listed_at = -math.inf
        self._entries_left = math.inf
        self._may_refresh = True

    @property
    def is_interrupted(self) -> bool:
        """Whether this slice has used up its directory entries."""
        return self._entries_left <= 0

    def begin_slice(self, entries: float) -> None:
        """Allow one more search for new files, and work on this many directory entries."""
        self._entries_left, self._may_refresh = entries, True

    def names(self, held: Collection[str] = ()) -> Iterator[str]:
        """Yield the next names, except those with a tag in `held`. Another process may have taken a file already."""
        yield from self._pop(held)
        if self._may_refresh and not self.is_interrupted:
            self._may_refresh = False
            self._refresh(held)
            yield from self._pop(held)

    def put_back(self, name: str) -> None:
        """Keep the later files of a queue behind one that could not be taken."""
        if tag := tag_in(name):
            self._dropped[tag] = name

    def _pop(self, held: Collection[str]) -> Iterator[str]:
        heads = sorted((heap[0], tag) for tag, heap in self._heaps.items() if heap and tag not in held)
        while heads and not self.is_interrupted:
            name, tag = heappop(heads)
            if self._could_overtake(tag, name) or self._could_overtake(_UNTAGGED, name):
                continue
            heap = self._heaps[tag]
            heappop(heap)
            if heap:
                heappush(heads, (heap[0], tag))
            self._entries_left -= 1
            if tag or not self._set_aside(name, held):
                yield name

    def _could_overtake(self, tag: str, name: str) -> bool:
        return any(tag in firsts and name >= firsts[tag] for firsts in (self._dropped, self._missed))

    def _set_aside(self, name: str, held: Collection[str]) -> bool:
        """If an untagged file must wait for its queue, keep it under that queue's tag and return True."""
        if not (held or self._dropped or self._missed):
            return False
        self._entries_left -= _READ_COST
        try:
            changed_ns = fs.facts(os.path.join(self._new.path, name)).st_ctime_ns
            tags = read_tags(self._new.path, name, self._new.path)
        except FileNotFoundError:
            return False
        if len(tags) != 1:
            return False
        [tag] = tags
        if tag not in held and not self._could_overtake(tag, name):
            return False
        heappush(self._heaps[tag], name)
        self._counts[tag] += 1
        self._read[name] = changed_ns, tag
        return True

    def _refresh(self, held: Collection[str]) -> None:
        if self._listing is None:
            passed_over = self._counts[None] + sum(self._counts[tag] for tag in held)
            has_more = any(tag not in held for tag in self._dropped)
            if not has_more and self._clock.monotonic() < self._listed_at + pause_after(passed_over):
                self._read_logs(held)
                return
        # After an error, the next slice starts again.
        listing, self._listing = self._listing or self._list(), None
        for _ in listing:
            self._entries_left -= 1
            if self.is_interrupted:
                self._listing = listing
                return

    def _list(self) -> Iterator[None]:
        """Replace the names with those of a new listing. Yields once for each directory entry."""
        self._heaps, self._dropped, self._missed, self._counts = defaultdict(list), {}, {}, Counter()
        self._positions = {tag: self._logs.end(tag) for tag in self._logs.tags()}
        earlier, self._read = self._read, {}
        listed: defaultdict[str, set[str]] = defaultdict(set)
        size = 0
        for name in self._new.scan():
            yield
            if name in earlier and self._is_unchanged(name, earlier[name][0]):
                self._read[name] = earlier[name]
            tag = self._tag(name)
            self._counts[tag] += 1
            if tag is not None and (tag not in self._dropped or name < self._dropped[tag]):
                listed[tag].add(name)
                size += 1
                if size > MAX_NAMES:
                    size -= self._drop_newest(listed)
        if listed:
            yield from self._find_missed(listed)
        for tag, names in listed.items():
            self._heaps[tag] = list(names)
            heapify(self._heaps[tag])
        self._listed_at = self._clock.monotonic()

    def _find_missed(self, listed: defaultdict[str, set[str]]) -> Iterator[None]:
        """List the folder again, and note each tag's oldest name that `listed` lacks. Yields once for each entry.

        A listing can miss a file that arrives meanwhile, yet include the same producer's next one. A second has both.
        """
        for name in self._new.scan():
            yield
            if (tag := self._tag(name)) is None or name in listed[tag]:
                continue
            if tag not in self._dropped or name < self._dropped[tag]:
                self._missed[tag] = min(name, self._missed.get(tag, name))

    def _tag(self, name: str) -> str | None:
        if name.startswith(".") or not self._is_wanted(name):
            return None
        return self._read[name][1] if name in self._read else tag_in(name)

    def _is_unchanged(self, name: str, changed_ns: int) -> bool:
        """Return whether this is still the same file, because programs may reuse names."""
        try:
            return fs.facts(os.path.join(self._new.path, name)).st_ctime_ns == changed_ns
        except FileNotFoundError:
            return False

    def _drop_newest(self, listed: dict[str, set[str]]) -> int:
        """Drop the newer half of the names of the largest queue, and return their number."""
        tag = max(listed, key=lambda one: len(listed[one]))
        names = sorted(listed[tag])
        kept = len(names) // 2
        listed[tag], self._dropped[tag] = set(names[:kept]), names[kept]
        return len(names) - kept

    def _read_logs(self, held: Collection[str]) -> None:
        """Add the files that arrived since the listing began."""
        for tag in self._logs.tags():
            if tag not in held and (found := self._logs.read(tag, self._positions.get(tag, Position()))):
                names, self._positions[tag] = found
                for name in filter(self._is_wanted, names):
                    heappush(self._heaps[tag], name)
                self._missed.pop(tag, None)
