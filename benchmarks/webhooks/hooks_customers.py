"""The app of `webhooks.py` that has look-ups. A customer's number is the position of their URL in BATCHQ__URLS."""

import os

from batchq import App, webhooks

SECRETS = ["whsec_" + "A" * 32]
URLS = os.environ.get("BATCHQ__URLS", "").split()

app = App()
deliver = webhooks.register(
    app,
    secrets=lambda url: SECRETS,
    endpoints=lambda customer, endpoint_id: webhooks.Endpoint(URLS[customer], SECRETS),
    on_down=lambda customer, endpoint_id, reason: None,
    allow=["127.0.0.1/32"],
)


@app.job
def send_receipt() -> None:
    """Gives the main workers a queue of their own."""
