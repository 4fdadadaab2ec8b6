"""Paddle Billing, which expects the status 200. The secret is the key of the notification destination."""

import json

from paddle_billing.Notifications import Secret, Verifier
from starlette.responses import Response

from batchq.ingress import Accept, Request

# The library's default of five seconds would refuse valid events after a short delay.
verifier = Verifier(maximum_variance=300)


def receive(request: Request, secrets: tuple[str, ...]) -> Accept | None:
    try:
        is_valid = any(verifier.verify(request, Secret(secret)) for secret in secrets)
    except TypeError, ValueError:  # The signature or the body is malformed.
        return None
    return Accept(json.loads(request.body)["event_id"], Response()) if is_valid else None
