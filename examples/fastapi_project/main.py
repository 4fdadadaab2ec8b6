"""The shop's web application. See README.md."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI
from pydantic import BaseModel, EmailStr
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession

from batchq.ingress.sources import read_sources
from batchq.ingress.web import make_web
from batchq.sqlalchemy import enqueue_on_commit
from shop.config import BASE_DIR, settings
from shop.database import Endpoint, Order, engine, get_session
from shop.jobs import app, deliver, send_receipt


@asynccontextmanager
async def lifespan(web: FastAPI) -> AsyncIterator[None]:
    yield
    await engine.dispose()


web = FastAPI(lifespan=lifespan)

# The payment provider posts to /hooks/q/incoming/record_payment. batchq checks the signature, and stores a job.
sources = read_sources(BASE_DIR / "sources.toml", {"PAYMENT_SECRET": settings.payment_secret})
web.mount("/hooks", make_web(app, sources))


class NewOrder(BaseModel):
    email: EmailStr


@web.post("/orders", status_code=201)
async def create_order(data: NewOrder, session: Annotated[AsyncSession, Depends(get_session)]) -> dict[str, int | str]:
    order = Order(email=data.email)
    session.add(order)
    await session.flush()  # assigns order.id
    job = enqueue_on_commit(session, send_receipt, order.id)
    for url in await session.scalars(select(Endpoint.url)):
        enqueue_on_commit(session, deliver, url, {"type": "order.created", "order": order.id})
    await session.commit()
    return {"order": order.id, "job": job.id}
