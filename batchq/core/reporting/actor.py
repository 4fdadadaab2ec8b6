"""Who is making a change, for the history."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from batchq.host import native

_tool: ContextVar[tuple[str, str | None]] = ContextVar("batchq.tool", default=("Python", None))


@contextmanager
def acting_as(tool: str, user: str | None = None) -> Iterator[None]:
    """Attribute the changes in the block to a tool and its user, who defaults to the owner of this process."""
    token = _tool.set((tool, user))
    try:
        yield
    finally:
        _tool.reset(token)


def current_actor() -> str:
    tool, user = _tool.get()
    user = f"{native.user_name()}@{native.host_name()}" if user is None else user
    return f"{tool} ({user})" if user else tool
