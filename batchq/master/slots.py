"""Advises a pool that has so few slots that one slow webhook endpoint can fill them."""

from __future__ import annotations

from collections.abc import Container, Mapping

from batchq.core.config import Settings
from batchq.core.text import plural


def few_slots(endpoint_slots: Mapping[str, int], settings: Settings, queues: Container[str]) -> list[dict[str, str]]:
    """Return the problem and its remedy for each served queue. The master logs and publishes them."""
    slots = settings.process_bounds[1] * settings.concurrency
    return [
        {
            "queue": queue,
            "why": f"the pool runs {plural(slots, 'job')} at a time, so one slow webhook endpoint can delay all others",
            "advice": f"serve that queue with `batchq start -q {queue} -n 1 --concurrency {max(200, 2 * taken)}`",
        }
        for queue, taken in endpoint_slots.items()
        if queue in queues and slots <= taken
    ]
