"""The argument and the result of a source's `receive` function. They can be imported without Starlette."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from starlette.responses import Response


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Request:
    """An HTTP request, as a source's `receive` function gets it."""

    method: str
    url: str
    """The URL as the sender wrote it, with the query. A proxy must pass `Host` and `X-Forwarded-Proto`."""
    query: Mapping[str, str]
    """The decoded query parameters. A name that has two different values is left out, but is still in `url`."""
    headers: Mapping[str, str]
    """A header is found by its name in any case."""
    body: bytes


@dataclass(frozen=True, slots=True)
class Accept:
    """Return this from a source's `receive` function to store the request as a job."""

    event_id: str | int | None = None
    """A repeated event with this id creates no second job."""
    response: Response | None = None
    """A Starlette response to send once the job is stored, also for a repeated event. The default is 202 with JSON."""

    def __post_init__(self) -> None:
        if isinstance(self.event_id, bool) or not isinstance(self.event_id, str | int | None):
            raise TypeError(f"event_id: expected a string or an integer, found {type(self.event_id).__name__}")
