"""Warns that jobs may run old code: that of this pool, or that of another pool on this host."""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

from batchq import log
from batchq.master.file_check import FileCheck
from batchq.master.source_files import SourceFile
from batchq.master.tasks.base import Access, Sliced
from batchq.system.master_process import local_process

CHECK_S = 3.0
#: A large app is checked less often, so that the cost per second stays the same.
FILES_PER_S = 50


class SourceWatch(Sliced):
    """Warns once if two checks in a row find a changed file. The interval leaves a deployment time to reload."""

    runs_while_stopping = False

    def __init__(self, files: Sequence[SourceFile], is_reloading: Callable[[], bool]) -> None:
        interval_s = max(CHECK_S, len(files) / FILES_PER_S)
        super().__init__(interval_s, first_in_s=interval_s)
        self._files = files
        self._is_reloading = is_reloading
        self._file_check = FileCheck("batchq-sources", self._check)
        #: The files that the latest check found changed, and those that the one before it had also found.
        self._changed: set[str] = set()
        self._confirmed: set[str] = set()
        self._has_warned = False

    def slices(self) -> Iterator[None]:
        if self._has_warned or self._is_reloading():
            return
        self._file_check.start()
        if paths := self._confirmed:
            self._has_warned = True
            why = (
                "This file has changed, but running workers keep the old code. Run `batchq reload`. "
                "In development, start the pool with --autoreload."
            )
            log.event("warning", "code_changed", path=min(paths), why=why)
        yield

    def _check(self) -> None:
        changed = {file.path for file in self._files if file.has_changed()}
        self._confirmed = changed & self._changed
        self._changed = changed


def warn_of_other_pools(access: Access, app: str | None, digest: str, queues: Collection[str]) -> None:
    """Name each pool on this host that takes jobs from these queues with other code of the same app."""

    def has_other_code(report: dict[str, Any]) -> bool:
        if report.get("app") != app or report.get("state") != "running":
            return False
        # Pools for separate queues may import different modules on purpose.
        if set(queues).isdisjoint(report.get("queues", ())):
            return False
        return report.get("source_digest") != digest and local_process(report) is not None

    for report in access.attempt(lambda: list(filter(has_other_code, access.store.masters()))) or ():
        pid = report["pid"]
        why = (
            f"Another pool on this host runs other code of {app}, and takes jobs from the same queues. A pool keeps "
            f"running when its terminal is closed. Stop it with `kill {pid}`, or reload it with `kill -HUP {pid}`."
        )
        log.event("warning", "code_changed", pid=pid, folder=report.get("folder"), why=why)
