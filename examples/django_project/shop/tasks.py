import logging

from django.conf import settings
from django.core.mail import send_mail
from django.db import transaction

from batchq import Dead, exponential, webhooks
from batchq.django import app

from .models import Endpoint, Order

logger = logging.getLogger(__name__)


@app.job(queue="mail", max_attempts=12, backoff=exponential("5s"))
def send_receipt(order_id: int) -> None:
    """A job can run twice, so this marks the order. If the mail fails, the rollback lets a retry send it."""
    with transaction.atomic():
        if not Order.objects.filter(pk=order_id, receipt_sent=False).update(receipt_sent=True):
            return
        order = Order.objects.get(pk=order_id)
        send_mail("Your receipt", f"Thank you for order {order_id}.", None, [order.email])
    logger.info("Sent the receipt for order %s", order_id)


@app.job(queue="mail")
def send_digest(email: str) -> None:
    count = Order.objects.filter(email=email).count()
    send_mail("Your digest", f"Orders so far: {count}", None, [email])


def secrets_of(url: str) -> list[str]:
    endpoint = Endpoint.objects.filter(url=url).first()
    if endpoint is None:
        raise Dead("The endpoint was removed.")
    return [endpoint.secret]


deliver = webhooks.register(
    app,
    secrets=secrets_of,
    allow=settings.WEBHOOKS_ALLOW,
    endpoint_limit=2,  # A receiver that hangs can occupy only two of the 20 slots.
)
