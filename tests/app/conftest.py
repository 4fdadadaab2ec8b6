"""An app on a recording memory store with a manual clock."""

from typing import Any

import pytest

from batchq.app import App
from batchq.core.util.clock import SYSTEM, ManualClock
from tests.app.helpers import RecordingStore


@pytest.fixture
def manual_clock() -> ManualClock:
    return ManualClock(SYSTEM.now_us() // 1000)


@pytest.fixture
def recorder(manual_clock: ManualClock) -> RecordingStore:
    return RecordingStore(manual_clock)


@pytest.fixture
def app(recorder: RecordingStore) -> App:
    app = App("memory:")
    app.producer._store = recorder
    return app


@pytest.fixture
def deliver(app: App) -> Any:
    @app.job(queue="webhooks")
    def deliver(url: str, body: dict[str, Any] | None = None) -> int:
        return len(url)

    return deliver
