"""The records of a feed whose handler is the user's own. Its key file says what the last imports have done."""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from batchq.features.feeds import refusals
from batchq.features.feeds.former import FormerFeed
from batchq.features.feeds.key_file import FeedImport, KeyFile, Reason, Respelled
from batchq.features.feeds.reading import FeedRows
from batchq.features.feeds.record import MAX_BACKUP_DAYS
from batchq.features.feeds.records import SHOWN, Situation
from batchq.features.imports.plan.decision import LastImport
from batchq.features.imports.readers.rows import InputRefused


class KeyRecords:
    """See `Records`."""

    def __init__(self, keys: KeyFile, now: Situation) -> None:
        assert now.plan.locked is not None
        self._keys = keys
        self._now = now
        self._state = now.plan.locked.state
        self._removes = now.options.on_removed is not None
        self._former = FormerFeed(now.options, now.plan.locked.keys_path)
        self.key_file: KeyFile | None = keys
        self.imports = keys.imports
        self.parameters = str(now.key)
        self.rows = FeedRows(now.input, now.key, keys, now.row_keys)

    def read(self, own_last: LastImport | None) -> None:
        now, last = self._now, self._now.plan.last
        # Accepting this would leave the records that have left in the target for good.
        if self._removes and last and not now.restarts and refusals.has_other_folder(self.imports, last.state):
            raise InputRefused(refusals.OTHER_FOLDER)
        if self.imports and self.imports[0].parameters != self.parameters:
            self._keys.forget_records()
        self.rows.read(self._state.options, may_skip=own_last is not None and not now.follows_removal)

    def other_key(self) -> Iterator[str]:
        return refusals.other_key(self.imports, self.parameters)

    def is_moved(self) -> bool:
        if self._now.restarts or not self._removes or self.imports:
            return False
        path = self._former.keys_path()
        return path is not None and self._keys.lacks_records_of(path)

    def too_many_missing(self) -> Iterator[str]:
        keys = self._keys
        return refusals.too_many_missing(keys.count_missing(), keys.count_listed(), self._now.options.max_removed)

    def new_removals(self) -> tuple[int, list[list[Any]]]:
        return self._keys.new_removals(SHOWN)

    def accept(self) -> None:
        if self._now.feed.restored_ms and self._removes:
            self._keys.repeat_removals(self._now.feed.restored_ms)

    def choose_rows(self, own_last: LastImport | None, *, had_jobs: bool, keeps_old_keys: bool) -> Counter[int]:
        now, keys = self._now, self._keys
        self._set_aside_completed_removals(own_last)
        if now.feed.rejected and not now.feed.has_new_rejects:
            keys.tolerate_rejected()
        if now.follows_removal:
            keys.unsettle_all()
        elif now.is_behind:
            # They may have run before their parent came.
            keys.unsettle_recent()
        keys.rename_same_keys(ignores_spelling=keeps_old_keys)
        return self.rows.choose()

    def _set_aside_completed_removals(self, last: LastImport | None) -> None:
        now_ms = self._now.retry(self._now.producer.store.now_ms)
        # A requeued removal can complete long after its import began, and so after a backup.
        ended_ms = last.stats.batches[0].ended_ms if last and last.stats else None
        self._keys.set_aside_completed_removals(ended_ms or now_ms, keep_since_ms=now_ms - MAX_BACKUP_DAYS * 86_400_000)

    def fields(self) -> dict[str, Any]:
        return {}

    def applied(self) -> None:
        if not self.imports:
            self._now.retry(partial(self._former.forget_if_renamed, self._now.producer))
        self._former.succeed()

    # -- the key file's own operations

    def count_missing(self) -> int:
        return self._keys.count_missing()

    def respelled(self) -> Respelled:
        return self._keys.respelled()

    def absent_cells(self) -> Iterator[list[Any]]:
        return self._keys.absent_cells()

    def count_absent(self) -> int:
        return self._keys.count_absent()

    def spare_absent(self, may_be_listed: Callable[[list[Any]], bool]) -> int:
        return self._keys.spare_absent(may_be_listed)

    def choose_removals(self) -> None:
        self._keys.choose_removals()

    def has_returning_record(self) -> bool:
        return self._keys.has_returning_record()

    def chosen_cells(self, reason: Reason, limit: int) -> list[list[Any]]:
        return self._keys.chosen_cells(reason, limit)

    def add_import(self, facts: FeedImport) -> None:
        self._keys.add_import(facts)

    def commit(self) -> None:
        self._keys.commit()

    def reject(self, key: str) -> int | None:
        return self._keys.reject(key)

    def replace_rejected(self, keys: Counter[str]) -> int | None:
        return self._keys.replace_rejected(keys)
