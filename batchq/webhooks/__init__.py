"""A ready-made handler that signs and delivers webhooks. Requires aiohttp and certifi.

deliver = batchq.webhooks.register(app, secrets=["whsec_..."])
deliver.enqueue("https://example.org/hook", {"event": "paid"})
"""

try:
    from batchq.webhooks.guard import Blocked, host_of
    from batchq.webhooks.handler import Delivered, DeliveryFailed, register
except ModuleNotFoundError as error:
    raise ImportError(f"Webhook delivery needs {error.name}. Run: pip install aiohttp certifi") from error

__all__ = ["Blocked", "Delivered", "DeliveryFailed", "host_of", "register"]
