"""Microsoft Graph's change notifications, without resource data. The secret is the subscription's clientState.

Graph signs nothing. It sends the secret in the body, so anyone who can read the jobs can read the secret.
The source's `handshake` answers Graph's check of the URL.

A batch can mix subscriptions, and one unknown clientState refuses all of it. Keep an old clientState among the secrets
until its subscriptions have expired.
"""

import hmac
import json

from batchq.ingress import Accept, Request


def receive(request: Request, secrets: tuple[str, ...]) -> Accept | None:
    try:
        states = [notification["clientState"].encode() for notification in json.loads(request.body)["value"]]
    except AttributeError, KeyError, RecursionError, TypeError, ValueError:
        return None
    known = [any(hmac.compare_digest(state, secret.encode()) for secret in secrets) for state in states]
    # Two changes of one resource can have the same body, so no request is dropped as a repeat.
    return Accept() if known and all(known) else None
