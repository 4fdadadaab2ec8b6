import asyncio
import json
import logging

from sqlalchemy import update

from batchq import App, Dead, exponential, webhooks
from batchq.sqlalchemy import use_outbox

from .config import BASE_DIR, settings
from .database import Base, Endpoint, Order, Session, engine
from .mail import send_mail

logger = logging.getLogger(__name__)

spool = settings.batchq_spool or BASE_DIR / "var" / "spool"
app = App(settings.batchq_url, spool=spool, timeout="30s")
# Jobs are written in the order's transaction, so a crash after the commit cannot lose them.
use_outbox(app, engine, Base.metadata)


@app.on_worker_stop  # Tests skip this, and have their own engine; see tests/conftest.py.
async def close_database() -> None:
    await engine.dispose()


@app.job(queue="mail", max_attempts=12, backoff=exponential("5s"))
async def send_receipt(order_id: int) -> None:
    """A job can run twice, so this marks the order. If the mail fails, the rollback lets a retry send it."""
    async with Session.begin() as session:
        mark_sent = update(Order).filter_by(id=order_id, receipt_sent=False).values(receipt_sent=True)
        email = await session.scalar(mark_sent.returning(Order.email))
        if email is None:
            return
        await asyncio.to_thread(send_mail, email, "Your receipt", f"Thank you for order {order_id}.")
    logger.info("Sent the receipt for order %s", order_id)


@app.job(queue="incoming", max_attempts=30, backoff=exponential("5s"))
async def record_payment(body: str, headers: dict[str, str]) -> None:
    event = json.loads(body)
    if event["type"] == "payment.succeeded":
        async with Session.begin() as session:
            order = await session.get_one(Order, event["order"])
            order.paid = True


async def secrets_of(url: str) -> list[str]:
    async with Session() as session:
        endpoint = await session.get(Endpoint, url)
    if endpoint is None:
        raise Dead("The endpoint was removed.")
    return [endpoint.secret]


deliver = webhooks.register(
    app,
    secrets=secrets_of,
    allow=settings.webhooks_allow,
    endpoint_limit=2,  # A receiver that hangs can occupy only two of the 20 slots.
)
