"""Meta: WhatsApp, Messenger and Instagram. The secrets are the verify token that you chose, and then the app secret.

A request is a batch of updates. A message can come again in another batch, so the handler should check its id.
"""

import hashlib
import hmac
import json

from starlette.responses import PlainTextResponse, Response

from batchq.ingress import Accept, Request


def event_id(body: bytes) -> str | None:
    """A message has an id or an exact time. Two other updates can have the same body, so those are never dropped."""
    for entry in json.loads(body).get("entry", []):
        if "messaging" in entry or any(change.get("field") == "messages" for change in entry.get("changes", [])):
            return hashlib.sha256(body).hexdigest()
    return None


def receive(request: Request, secrets: tuple[str, ...]) -> Accept | Response | None:
    verify_token, *app_secrets = map(str.encode, secrets)
    if request.method == "GET":
        is_ours = hmac.compare_digest(request.query.get("hub.verify_token", "").encode(), verify_token)
        return PlainTextResponse(request.query.get("hub.challenge", "")) if is_ours else None
    signature = request.headers.get("X-Hub-Signature-256", "").encode()
    expected = (f"sha256={hmac.digest(secret, request.body, 'sha256').hex()}" for secret in app_secrets)
    if not any(hmac.compare_digest(signature, one.encode()) for one in expected):
        return None
    return Accept(event_id(request.body), Response())
