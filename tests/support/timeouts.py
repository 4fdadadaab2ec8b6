"""Controls timeouts, so that only calls that are meant to fail have a short one."""

from batchq import App
from tests.support.rig import Pool, Rig
from tests.support.snippets import override

HOUR_S = 3600


def set_timeout(app: App, seconds: float) -> None:
    """Change `enqueue_timeout` on an open app."""
    links = app.store._links
    assert links.patience_s
    links.patience_s = seconds


def retry_once(monkeypatch) -> None:
    """Make a refused call give up after one retry, however long its timeout is."""
    monkeypatch.setattr("batchq.stores.redis.transport.connect.PAUSES", lambda state: HOUR_S)


def start_without_timeouts(rig: Rig, *args: str, **options) -> Pool:
    """Start a pool that does not take a slow reply for an outage. Use it in tests that count outages."""
    with (rig.folder / "app.py").open("a") as app:
        app.write(override("batchq.stores.redis.transport.connect", SINGLE_ATTEMPT_S=HOUR_S))
    return rig.start("--socket-timeout", "1h", *args, **options)
