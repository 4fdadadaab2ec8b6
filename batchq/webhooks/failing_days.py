"""Counts the days on which an endpoint has failed since its last success, in the store's expiring values.

Their keys start with `webhooks:HANDLER:`. `accepted:NAME` and `accepted:any` hold the day of the last success, counted
from the Unix epoch, and `failed:NAME` holds a JSON list of the last days with a failure.
"""

from typing import Any

from batchq.app import App
from batchq.core.util.durations import DAY
from batchq.core.util.json import orjson

#: An endpoint is down after this many days with failures. By default, one delivery is retried on at most three.
FAILING_DAYS = 5
_REMEMBERED_DAYS = 30


class FailingDays:
    """The days of one handler's endpoints, by their names. Days are in UTC. The methods may raise StoreError."""

    def __init__(self, app: App, handler: str) -> None:
        self._app = app
        self._prefix = f"webhooks:{handler}:"
        #: The store and the day for which this process has saved the successes in `_saved`. Tests change the store.
        self._saved_for: tuple[object, int] = None, 0
        self._saved: set[str] = set()

    def has_saved_success(self, name: str) -> bool:
        """Return whether `add_success` would change nothing today. This does not call the store."""
        return name in self._saved and self._saved_for == (self._app.store, self._today())

    def add_success(self, name: str) -> None:
        today = self._today()
        self._save(f"accepted:{name}", today)
        self._save("accepted:any", today)
        if self._saved_for != (self._app.store, today):
            self._saved = set()
            self._saved_for = self._app.store, today
        self._saved.add(name)

    def add_failure(self, name: str) -> bool:
        """Return whether the endpoint is down."""
        today = self._today()
        if self._load("accepted:any") != today:
            return False  # The fault may be ours.
        days = self._load(f"failed:{name}") or []
        if today not in days:
            days = [*days, today][-FAILING_DAYS:]
            self._save(f"failed:{name}", days)
        if len(days) < FAILING_DAYS:
            return False
        # Successes have a value of their own, so that a concurrent failure cannot overwrite one.
        last_success = self._load(f"accepted:{name}") or 0
        return days[0] > max(last_success, today - _REMEMBERED_DAYS)

    def forget_failures(self, name: str) -> None:
        """Give an endpoint the whole period again, in case its customer enables it."""
        self._save(f"failed:{name}", [])

    def _today(self) -> int:
        return self._app.clock.now_us() // 1000 // DAY

    def _load(self, key: str) -> Any:
        return orjson.loads(self._app.store.expiring_value(self._prefix + key) or b"null")

    def _save(self, key: str, value: object) -> None:
        self._app.store.save_expiring_value(self._prefix + key, orjson.dumps(value), (_REMEMBERED_DAYS + 1) * DAY)
