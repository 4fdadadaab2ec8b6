"""Applies a source's rules for an event's id, headers, group and sequence, and warns of those that have no effect."""

import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase, translate
from typing import Any

from batchq import log
from batchq.core.handlers.options import options_in
from batchq.core.handlers.policy import check_label
from batchq.core.handlers.registry import check_name
from batchq.core.util.json import orjson
from batchq.errors import ConfigError
from batchq.ingress.sources import Source
from batchq.job import check_queue

_WILDCARD = re.compile(r"[*?\[]")


class Rules:
    """The rules of one source. Each gives at most one warning."""

    def __init__(self, source: Source, earlier: Sequence[Source]) -> None:
        self.source = source
        self._warned = log.Throttle()
        self._kept_header = re.compile("|".join(map(translate, source.headers)))
        self._labels = {key: rule for key in ("group", "sequence") if (rule := getattr(source, key)) is not None}
        for key, rule in self._labels.items():
            if ":" in rule and not rule.startswith(("header:", "json:")):
                self._warn(key, f"All events get this text as their {key}. To read a value, use header: or json:.")
        if ":" in source.id_header:
            self._warn("id_header", "Use a header's name without a prefix, or return the id from a receive function.")
        if not _can_match(source.path):
            self._warn("path", 'No request can match. Use QUEUE/HANDLER, such as "webhooks/event".')
        elif first := next((one for one in earlier if _covers(one.path, source.path)), None):
            self._warn("path", f"The earlier source for {first.path} gets its requests. Change a path or the order.")

    def event_id(self, headers: Mapping[str, str], provider_id: str | int | None) -> str:
        """Return the key that identifies a repeated event, or an empty string."""
        source, idempotency_key = self.source, headers.get("idempotency-key", "")
        if source.id_header and not headers.get(source.id_header):
            self._warn("id_header", "An event lacks this header, so a repeat may run again. Check the name.")
        event_id = headers.get(source.id_header) or ("" if provider_id is None else str(provider_id))
        if source.is_verified:
            # No signature covers Idempotency-Key.
            return event_id or idempotency_key
        return idempotency_key or event_id

    def kept_headers(self, headers: Mapping[str, str]) -> dict[str, str]:
        """Return the headers that the handler receives."""
        return {name: value for name, value in headers.items() if self._kept_header.fullmatch(name)}

    def order_options(self, headers: Mapping[str, str], body: bytes) -> dict[str, Any]:
        """Return an event's options for groups and sequences. Raises TypeError or ValueError for an invalid name."""
        options = options_in({"weight": self.source.weight, "halt_on_dead": self.source.halt_on_dead})
        for key, rule in self._labels.items():
            if (value := _look_up(rule, headers, body)) in (None, ""):
                self._warn(key, f"An event lacks this value, so it gets the handler's {key}, if any. Check the rule.")
            else:
                options[key] = check_label(value, key)
        return options

    def _warn(self, key: str, why: str) -> None:
        if self._warned.allows(key):
            value = getattr(self.source, key)
            log.event("warning", "ineffective_rule", source=self.source.name, rule=key, value=value, why=why)


def _look_up(rule: str, headers: Mapping[str, str], body: bytes) -> object:
    """Return the value that a source's `group` or `sequence` refers to, or None if the event lacks it."""
    if rule.startswith("header:"):
        return headers.get(rule.removeprefix("header:").lower())
    if not rule.startswith("json:"):
        return rule
    try:
        value = orjson.loads(body)
        for key in rule.removeprefix("json:").split("."):
            value = value[int(key) if isinstance(value, list) else key]
    except LookupError, TypeError, ValueError:
        return None
    return value


def _can_match(path: str) -> bool:
    """Whether the parts of a path before its first wildcard are valid names."""
    queue, _, handler = path.partition("/")
    try:
        if not _WILDCARD.search(queue):
            check_queue(queue)
        if not _WILDCARD.search(path):
            check_name(handler)
    except ConfigError:
        return False
    return True


def _covers(earlier: str, later: str) -> bool:
    """Whether it is certain that one path matches every request that a later one does."""
    if earlier in (later, "*/*", "*"):
        return True
    # The later pattern is matched as text, which is valid if its wildcards can only be matched by a star.
    is_comparable = not _WILDCARD.search(later) or ("?" not in earlier and "[" not in earlier + later)
    return is_comparable and fnmatchcase(later, earlier)
