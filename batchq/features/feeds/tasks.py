"""The master's task that stores the declarations of feeds, and their failures, which expire before a monthly file."""

from collections.abc import Iterator, Mapping

from batchq.features.feeds.record import FEEDS, Changes, store_declarations
from batchq.master.tasks.base import Access, Sliced

_INTERVAL_S = 3600.0
#: A pool that lives for less than an hour must do this too.
_FIRST_S = 60.0


class FeedRecords(Sliced):
    runs_while_stopping = False

    def __init__(self, access: Access, declarations: Mapping[str, Changes]) -> None:
        super().__init__(_INTERVAL_S, first_in_s=0.0 if declarations else _FIRST_S)
        self._declarations = declarations
        self._access = access

    def slices(self) -> Iterator[None]:
        if not self._access.attempt(self._remember):
            self.start_in(_FIRST_S)
        yield

    def _remember(self) -> bool:
        store_declarations(self._access.store, self._declarations)
        if self._access.store.imports(FEEDS, 1):
            # The modules of imports would take memory in every pool.
            from batchq.features.feeds.progress import remember_failures

            remember_failures(self._access.store)
        return True
