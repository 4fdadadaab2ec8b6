"""Enum members in the names under which data is stored.

A member of a `(str, Enum)` class formats as `Queue.MAIL`, and releases have stored data under that text. Converting the
member to its value would leave the data behind, so it is kept, with a warning. As a queue or a prefix, it is refused,
because pools would not find the jobs.
"""

from collections.abc import Callable
from enum import Enum
from typing import Any

from batchq.core.util.scalars import plain_value, text_of
from batchq.errors import ConfigError

#: The warning for each class whose member this process has kept. `check` and `doctor` list them.
kept_enums: dict[type, str] = {}
#: Called with each new warning. `mistakes` logs it, because the log depends on this module.
on_warning: list[Callable[[str], None]] = []


def name_part(value: Any, option: str) -> Any:
    """Like `plain_value`, for a part of a stored name. A member whose text is not its value is returned unchanged."""
    if type(value) is str or type(value) is int:
        return value
    if not isinstance(value, Enum | str | int) or f"{value}" == str(value) == text_of(value):
        return plain_value(value)
    if option in ("queue", "prefix"):
        raise ConfigError(
            f"{option}: the text of this {type(value).__name__} member is not its value. Pass member.value, or use "
            f'StrEnum. On Redis, earlier releases have stored its jobs under the {option} "{value}", so also run a '
            "pool with that name until they have ended."
        )
    if type(value) not in kept_enums:
        _warn(type(value), option)
    return value


def _warn(kind: type, option: str) -> None:
    why = (
        f"{option}: batchq builds stored names from the text of a {kind.__name__} member, which is not its value, so "
        "commands and code that use the value can miss its data. "
        f"Pass member.value, or use {'IntEnum' if issubclass(kind, int) else 'StrEnum'}. That changes the stored "
        "names, so let the queue drain first, and set any stored schedules, pauses and overrides again."
    )
    kept_enums[kind] = why
    for report in on_warning:
        report(why)
