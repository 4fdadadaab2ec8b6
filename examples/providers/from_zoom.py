"""Zoom, which checks the URL with a signed event that needs a computed answer. The secret is the secret token.

A request of any age is accepted, so that no late retry is lost. A replay is dropped only within job_id_ttl (24 hours).
"""

import hashlib
import hmac
import json

from starlette.responses import JSONResponse, Response

from batchq.ingress import Accept, Request


def sign(secret: str, content: bytes) -> str:
    return hmac.digest(secret.encode(), content, "sha256").hex()


def receive(request: Request, secrets: tuple[str, ...]) -> Accept | Response | None:
    content = f"v0:{request.headers.get('x-zm-request-timestamp')}:".encode() + request.body
    signature = request.headers.get("x-zm-signature", "").encode()
    secret = next((one for one in secrets if hmac.compare_digest(signature, f"v0={sign(one, content)}".encode())), None)
    if secret is None:
        return None
    # Answer only after that check, or anyone could have a text of their choice signed.
    event = json.loads(request.body)
    if event["event"] == "endpoint.url_validation":
        token = event["payload"]["plainToken"]
        return JSONResponse({"plainToken": token, "encryptedToken": sign(secret, token.encode())})
    # The body has no id, so only the event's time tells a repeat from a second event of the same kind.
    event_id = hashlib.sha256(request.body).hexdigest() if "event_ts" in event else None
    return Accept(event_id, Response())
