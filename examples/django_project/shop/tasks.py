from batchq.django import app

from .models import Order


@app.job(queue="mail")
def send_receipt(order_id: int) -> None:
    order = Order.objects.get(pk=order_id)
    # A job can run more than once.
    if not order.receipt_sent:
        print("receipt to", order.email, flush=True)
        Order.objects.filter(pk=order_id).update(receipt_sent=True)


@app.job(queue="mail")
def send_digest(email: str) -> None:
    print("digest to", email, "with", Order.objects.filter(email=email).count(), "orders", flush=True)
