"""Verifies the signatures of webhook providers. All of them use HMAC-SHA256.

A verifier takes the headers with lower-case names, the raw body, the valid secrets and the current time. It raises
BadSignature, or returns the provider's id for the event if there is one.
"""

import base64
import hashlib
import hmac
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from batchq.core.util.json import orjson
from batchq.core.util.signatures import standard_content, standard_key
from batchq.errors import BatchqError

#: A signed timestamp must be this close to the current time, which limits replays.
TOLERANCE_S = 300

Headers = Mapping[str, str]


class BadSignature(BatchqError):
    """The signature is missing, wrong or too old. The message is shown to the sender and contains no secret."""


def verify_standard(headers: Headers, body: bytes, secrets: Sequence[str], now_s: float) -> str:
    """Standard Webhooks, under its own header names or those of Svix."""
    prefix = "svix" if "svix-signature" in headers else "webhook"
    message_id, timestamp = _header(headers, f"{prefix}-id"), _header(headers, f"{prefix}-timestamp")
    _check_timestamp(timestamp, now_s)
    given = _values(_header(headers, f"{prefix}-signature").split(" "), "v1,")
    _check(given, _base64, map(standard_key, secrets), standard_content(message_id, timestamp, body))
    return message_id


def verify_github(headers: Headers, body: bytes, secrets: Sequence[str], now_s: float) -> str | None:
    given = _values([_header(headers, "x-hub-signature-256")], "sha256=")
    _check(given, bytes.fromhex, map(str.encode, secrets), body)
    return headers.get("x-github-delivery")


def verify_stripe(headers: Headers, body: bytes, secrets: Sequence[str], now_s: float) -> str | None:
    parts = [part.strip() for part in _header(headers, "stripe-signature").split(",")]
    timestamp = next(iter(_values(parts, "t=")), "")
    _check_timestamp(timestamp, now_s)
    _check(_values(parts, "v1="), bytes.fromhex, map(str.encode, secrets), b"%b.%b" % (timestamp.encode(), body))
    return json_field(body, "id")


def verify_slack(headers: Headers, body: bytes, secrets: Sequence[str], now_s: float) -> str:
    timestamp = _header(headers, "x-slack-request-timestamp")
    _check_timestamp(timestamp, now_s)
    content = b"v0:%b:%b" % (timestamp.encode(), body)
    _check(_values([_header(headers, "x-slack-signature")], "v0="), bytes.fromhex, map(str.encode, secrets), content)
    # Slash commands and interactions have no event id.
    return json_field(body, "event_id") or hashlib.sha256(content).hexdigest()


def verify_shopify(headers: Headers, body: bytes, secrets: Sequence[str], now_s: float) -> str | None:
    _check([_header(headers, "x-shopify-hmac-sha256")], _base64, map(str.encode, secrets), body)
    return headers.get("x-shopify-webhook-id")


class Provider(NamedTuple):
    verify: Callable[[Headers, bytes, Sequence[str], float], str | None]
    #: Patterns for the headers that describe the event. The handler receives them by default.
    headers: tuple[str, ...] = ()


_STANDARD = Provider(verify_standard, ("webhook-id", "webhook-timestamp", "svix-id", "svix-timestamp"))
_SHOPIFY_HEADERS = ("topic", "shop-domain", "api-version", "webhook-id", "event-id", "triggered-at")

PROVIDERS = {
    "standard": _STANDARD,
    "svix": _STANDARD,
    "github": Provider(verify_github, ("x-github-*",)),
    "stripe": Provider(verify_stripe),
    "slack": Provider(verify_slack, ("x-slack-request-timestamp", "x-slack-retry-*")),
    "shopify": Provider(verify_shopify, tuple(f"x-shopify-{name}" for name in _SHOPIFY_HEADERS)),
}


def json_field(body: bytes, name: str) -> str | None:
    """Return a top-level string of a JSON body, or None."""
    try:
        event = orjson.loads(body)
    except orjson.JSONDecodeError:
        return None
    value = event.get(name) if isinstance(event, dict) else None
    return value if isinstance(value, str) else None


def _header(headers: Headers, name: str) -> str:
    if not (value := headers.get(name)):
        raise BadSignature(f"The {name} header is missing. Sign the request.")
    return value


def _values(parts: Iterable[str], prefix: str) -> list[str]:
    return [part.removeprefix(prefix) for part in parts if part.startswith(prefix)]


def _base64(text: str) -> bytes:
    return base64.b64decode(text, validate=True)


def _check_timestamp(text: str, now_s: float) -> None:
    is_well_formed = text.isascii() and text.isdigit() and len(text) < 13
    if not is_well_formed or abs(int(text) - now_s) > TOLERANCE_S:
        raise BadSignature(f"The timestamp {text!r:.40} is not within {TOLERANCE_S} s of the current time.")


def _check(given: Iterable[str], decode: Callable[[str], bytes], keys: Iterable[bytes], content: bytes) -> None:
    expected = [hmac.digest(key, content, "sha256") for key in keys]
    for text in given:
        try:
            signature = decode(text)
        except ValueError:
            continue
        if any(hmac.compare_digest(signature, one) for one in expected):
            return
    raise BadSignature("The signature does not match any secret of this source.")
