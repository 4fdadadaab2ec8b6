import json
from datetime import UTC, datetime

import pytest
from standardwebhooks import Webhook

from shop.config import settings
from shop.database import Order, Session, new_secret

pytestmark = pytest.mark.anyio


@pytest.fixture
async def order_id(client):
    response = await client.post("/orders", json={"email": "ada@example.org"})
    return response.json()["order"]


async def test_order_gets_a_receipt(order_id, batchq_jobs, send_mail):
    await batchq_jobs.arun_pending()
    send_mail.assert_called_once_with("ada@example.org", "Your receipt", f"Thank you for order {order_id}.")


@pytest.mark.parametrize("is_genuine", [True, False])
async def test_payment_needs_the_providers_signature(client, order_id, batchq_jobs, is_genuine):
    secret = settings.payment_secret if is_genuine else new_secret()
    body = json.dumps({"type": "payment.succeeded", "order": order_id})
    now = datetime.now(UTC)
    headers = {
        "webhook-id": "evt-1",
        "webhook-timestamp": str(int(now.timestamp())),
        "webhook-signature": Webhook(secret).sign("evt-1", now, body),
    }
    await client.post("/hooks/q/incoming/record_payment", content=body, headers=headers)
    await batchq_jobs.arun_pending()
    async with Session() as session:
        assert (await session.get_one(Order, order_id)).paid is is_genuine
