"""The app of `webhooks.py` that has default settings, and another handler beside the deliveries."""

from batchq import App, webhooks

app = App()
deliver = webhooks.register(app, secrets=["whsec_" + "A" * 32], allow=["127.0.0.1/32"])


@app.job
def send_receipt() -> None:
    """Gives the main workers a queue of their own."""
