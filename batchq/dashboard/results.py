"""What an action can answer, besides a plain message."""

from typing import NamedTuple

NOT_REQUEUED = "already changed state, or another job holds the unique key or has replaced it"


class ConfirmationPrompt(NamedTuple):
    question: str
    detail: str
    #: The parameters to add when the request is sent again.
    params: dict[str, int]


class ActionResult(NamedTuple):
    message: str
    changed: bool = True
    #: The page to open next.
    link: str = ""
