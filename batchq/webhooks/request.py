"""The body and the headers of a delivery's request."""

import re
from base64 import b64decode
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from batchq.core.util.clock import SYSTEM
from batchq.core.util.json import orjson
from batchq.core.util.scalars import plain_value
from batchq.core.util.signatures import sign_standard
from batchq.errors import ConfigError

#: Headers that a caller cannot set.
_RESERVED = frozenset(("host", "content-length", "transfer-encoding", "connection", "webhook-id", "webhook-timestamp"))
_HEADER_NAME = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")


class Message(NamedTuple):
    """The arguments of a delivery that do not depend on its address."""

    body: Any
    is_base64: bool
    headers: Mapping[str, str] | None
    event_id: str


def encode(body: Any, *, is_base64: bool) -> tuple[bytes, str]:
    """Return the content and its default type. Raises ConfigError."""
    if is_base64:
        try:
            body = b64decode(body, validate=True)
        except TypeError, ValueError:
            raise ConfigError("The body is not valid Base64. Pass bytes, or remove base64=True.") from None
    if isinstance(body, bytes):
        return body, "application/octet-stream"
    if isinstance(body, str):
        return body.encode(), "text/plain; charset=utf-8"
    return orjson.dumps(body), "application/json"


def list_of_secrets(secrets: Any) -> list[str]:
    # The application may also give None, one secret or an iterator.
    is_one = isinstance(plain_value(secrets), str) or not isinstance(secrets, Iterable | bool | None)
    return [secrets] if is_one else list(secrets or ())


def check_headers(headers: Mapping[str, str] | None) -> dict[str, str]:
    """Return the headers with lower-case names and without the reserved ones. Raises ConfigError."""
    if not headers:
        return {}
    if not isinstance(headers, Mapping):
        raise ConfigError("Invalid headers. Use a dictionary of strings.")
    for name, value in headers.items():
        if not isinstance(name, str) or not _HEADER_NAME.fullmatch(name):
            raise ConfigError(f"Invalid header name {name!r:.100}. Use letters, digits and hyphens.")
        if not isinstance(value, str):
            raise ConfigError(f"Invalid value for the header {name:.100}. Use a string, not {type(value).__name__}.")
        if _CONTROL.search(value):
            raise ConfigError(f"Invalid value for the header {name:.100}. Use a string without control characters.")
    return {name.lower(): value.strip() for name, value in headers.items() if name.lower() not in _RESERVED}


def sign(job_id: str, content: bytes, secrets: Sequence[str]) -> dict[str, str]:
    # A full stop separates the signed fields. Job ids contain no percent sign, so this encoding is unambiguous.
    message_id = job_id.replace(".", "%2E")
    if not secrets:
        return {"webhook-id": message_id}
    return sign_standard(message_id, SYSTEM.now_us() // 1_000_000, content, secrets)
