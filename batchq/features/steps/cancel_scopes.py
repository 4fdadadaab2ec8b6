"""An anyio task group cancels its scope when its first task has compensated. That interrupts all later work in it."""

import math
import sys
from contextlib import AbstractContextManager, nullcontext


def shield_from_scopes() -> AbstractContextManager[object]:
    """Return a context that shields its block from anyio's cancel scopes.

    Without this, a library that uses anyio, such as httpx, would wait for a cancellation that its task ignores.
    """
    anyio = sys.modules.get("anyio")
    # A deadline comes from the handler, and still applies.
    if anyio is None or math.isfinite(anyio.current_effective_deadline()):
        return nullcontext()
    shield: AbstractContextManager[object] = anyio.CancelScope(shield=True)
    return shield


def is_scope_cancelled() -> bool:
    anyio = sys.modules.get("anyio")
    return anyio is not None and anyio.current_effective_deadline() == -math.inf
