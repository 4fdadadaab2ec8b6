"""Refuses a loop that gives one `job_id` to the webhook deliveries for several endpoints."""

from __future__ import annotations

from batchq.app import App
from batchq.errors import ConfigError


class LastDelivery:
    """Remembers only one call, because a later one may repeat a delivery whose endpoint has a new URL."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._last: tuple[object, str, object] = None, "", None

    def check(self, queue: str, job_id: str, url: object) -> None:
        """Raise ConfigError if the previous delivery had this id and another URL."""
        place = self._app.producer.harness, self._app.settings.store_url, queue
        last_place, last_id, last_url = self._last
        if (place, job_id) == (last_place, last_id) and url != last_url:
            raise ConfigError(
                f"job_id {job_id!r}: the previous delivery has this id and another URL, so this one would be dropped. "
                "Include the endpoint in each job_id, and pass the event's id as event_id."
            )
        self._last = place, job_id, url
