"""Runs delivery attempts against a receiver on loopback."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from batchq import App
from batchq.webhooks import register
from tests.support.receiver import Receiver

SECRET = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    server = Receiver()
    yield server
    server.close()


def attempt(url, headers=None, **options):
    """Run one attempt. Return the job, or None if it completed."""
    app = App("memory:")
    deliver = register(app, **({"private": True} | options))
    with app.testing() as jobs:
        ref = deliver.options(job_id="a.ok").enqueue(url, {}, headers=headers)
        jobs.run_pending()
        return ref.get()
