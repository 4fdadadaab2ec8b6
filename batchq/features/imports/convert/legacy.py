"""The checks of earlier releases that have since been relaxed.

An import that one of them started must reject the same rows when it resumes. Accepting one more would shift the chunk
boundaries, which would skip that row and repeat another. `readers/rules` says which of them apply.
"""

from typing import Any

from batchq.core.handlers.options import ORDER_FIELDS
from batchq.core.handlers.registry import HandlerSpec
from batchq.core.values.arity import Arity, signature_of
from batchq.features.imports.convert.build import Build, Placed
from batchq.features.imports.convert.parameters import arity_of

_ENVELOPE_KEYS = frozenset(
    (
        *("v", "job", "args", "kwargs", "id", "queue", "priority", "delay", "delay_ms", "at", "fire_ms", "max"),
        *("max_attempts", "timeout", "keep", "given", "state", "attempts", "attempt", "enqueued_ms", "forgiven"),
        *("crashes", "lost", "error", "errors", "reason", "died_ms", "worker", "cancel", "result", "expires_ms"),
        *("since", "t", "batch"),
    )
)


def without_newer_keys(build: Build) -> Build:
    """Wrap an envelope builder so that it rejects the keys that 0.1.0 did not know."""

    def checked(envelope: dict[str, Any]) -> Placed:
        for key, value in envelope.items():
            if value is not None and key not in _ENVELOPE_KEYS:
                raise ValueError(f"key {key!r:.60} is unknown to 0.1.0, which started this import")
        return build(envelope)

    return checked


def without_order_keys(build: Build) -> Build:
    """Wrap an envelope builder so that it rejects the keys that 0.2.0 did not know."""

    def checked(envelope: dict[str, Any]) -> Placed:
        for key in (*ORDER_FIELDS, "blocked"):
            if envelope.get(key) is not None:
                raise ValueError(f"key {key!r} is unknown to 0.2.0, which started this import")
        return build(envelope)

    return checked


def undecorated_arity(handler: HandlerSpec) -> Arity | None:
    """Return the arity of the function behind the handler's decorators, against which 0.1.0 checked the arguments."""
    return None if handler.batch else arity_of(signature_of(handler.function), handler.name)
