"""The part of `batchq spool forward` that moves the jobs of offline handlers.

Only such jobs need SQLite, so their module is imported when some are found.
"""

from batchq.cli.exits import say
from batchq.core.util.text import plural
from batchq.errors import BatchqError, StoreUnavailable
from batchq.spool.inbox_format import address_of
from batchq.stores.fallback.left_behind import OTHERS_REMEDY, OfflineJobs, offline_jobs
from batchq.stores.redis.store import RedisStore


class OfflineForwarder:
    """Moves the offline jobs for one store, or with `everything` those for any store."""

    def __init__(self, store: RedisStore, path: str, *, everything: bool) -> None:
        self._store = store
        self._path = path
        self._everything = everything
        #: The spools that have had a warning since their last move, so that --watch does not repeat it.
        self._warned: set[str] = set()

    def run(self) -> None:
        """Move the jobs that can move now. A failure is only a warning, so that the inbox is still forwarded."""
        for found in offline_jobs(self._path):
            if found.error:
                self._warn(found, "run this command as its owner, or check it with `batchq spool check`")
            elif self._is_ours(found):
                self._move(found)
            else:
                self._warn(found, f"they are for another server, database or prefix; {OTHERS_REMEDY}")

    def check_empty(self) -> None:
        """Raise StoreUnavailable if jobs remain that should have moved, and that no other process is handling."""
        for found in offline_jobs(self._path):
            if not (found.jobs and self._is_ours(found)):
                continue
            if not self._is_in_use(found):
                raise StoreUnavailable(
                    f"{found.describe()} that can't be forwarded now: Redis has not accepted them, or the leases of a "
                    "killed pool have not expired yet; try again"
                )
            # An earlier warning, such as that of an outage, must not hide this advice.
            self._warned.discard(found.path)
            self._warn(found, "a pool or another forwarder is using it; if you stop that, run this command again")

    def _is_in_use(self, found: OfflineJobs) -> bool:
        from batchq.stores.fallback.offline import OfflineSpool

        try:
            with OfflineSpool(self._path, self._store, (), (), found.address).locked() as has_lock:
                return not has_lock
        except OSError:
            return False

    def _is_ours(self, found: OfflineJobs) -> bool:
        return self._everything or found.address == address_of(self._store.destination)

    def _move(self, found: OfflineJobs) -> None:
        from batchq.stores.fallback.offline import return_jobs

        try:
            moved = return_jobs(self._path, self._store, found.address)
        except BatchqError as error:
            self._warn(found, str(error))
            return
        if moved:
            self._warned.discard(found.path)
            say(f"batchq: moved {plural(moved, 'offline job')} to Redis")

    def _warn(self, found: OfflineJobs, detail: str) -> None:
        if found.path not in self._warned:
            self._warned.add(found.path)
            say(f"batchq: warning: {found.describe()}; {detail}")
