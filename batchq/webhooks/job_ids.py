"""Refuses a loop that gives one `job_id` to the webhook deliveries for several endpoints."""

from batchq.app import App
from batchq.errors import ConfigError

#: Of a longer series of deliveries to one URL, the first ids and the latest one are remembered.
MAX_IDS = 100


class LastEndpoint:
    """Remembers the ids for only one URL, because a later call may repeat a delivery whose endpoint has a new URL."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._last: tuple[object, str, tuple[str, ...]] = None, "", ()

    def check(self, queue: str, job_id: str, url: object) -> None:
        """Raise ConfigError if the latest deliveries went to another URL, and one of them had this id."""
        place = self._app.producer.harness, self._app.settings.store_url, queue
        address = str(url)
        last_place, last_address, ids = self._last
        if place != last_place:
            ids = ()
        elif address != last_address:
            if job_id in ids:
                raise ConfigError(
                    f"job_id {job_id!r}: a delivery to another URL has this id, so this one would be dropped. "
                    "Include the endpoint in each job_id, and pass the event's id as event_id."
                )
            ids = ()
        self._last = place, address, (*ids[: MAX_IDS - 1], job_id)
