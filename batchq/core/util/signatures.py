"""Standard Webhooks secrets and signatures, shared by delivery and the ingress."""

import base64
import hmac
from collections.abc import Sequence

from batchq.core.util.scalars import plain_value
from batchq.errors import ConfigError


def standard_key(secret: str) -> bytes:
    """Decode a secret: an optional `whsec_`, then base64 with or without padding. Raises ConfigError."""
    if not isinstance(secret := plain_value(secret), str):
        raise ConfigError(f"Invalid webhook secret. Use a string, not {type(secret).__name__}.")
    try:
        text = secret.removeprefix("whsec_").rstrip("=")
        key = base64.b64decode(text + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        key = b""
    if not key:
        raise ConfigError(
            "Invalid webhook secret. Use whsec_ followed by a non-empty base64 key. "
            "To create one, run: echo whsec_$(openssl rand -base64 24)"
        )
    return key


def standard_content(message_id: str, timestamp: str, body: bytes) -> bytes:
    """Return the bytes that a signature covers."""
    return b"%b.%b.%b" % (message_id.encode(), timestamp.encode(), body)


def sign_standard(message_id: str, timestamp_s: int, body: bytes, secrets: Sequence[str]) -> dict[str, str]:
    """Return the Standard Webhooks headers, with one signature per secret. Raises ConfigError."""
    content = standard_content(message_id, str(timestamp_s), body)
    signatures = [base64.b64encode(hmac.digest(standard_key(secret), content, "sha256")).decode() for secret in secrets]
    return {
        "webhook-id": message_id,
        "webhook-timestamp": str(timestamp_s),
        "webhook-signature": " ".join(f"v1,{one}" for one in signatures),
    }
