"""A FastAPI application that sends a receipt after SQLAlchemy commits an order.

    pip install fastapi uvicorn 'sqlalchemy[asyncio]' aiosqlite
    batchq start -n 1 --concurrency 10 fastapi_sqlalchemy:app      # terminal 1
    uvicorn fastapi_sqlalchemy:web --port 8000                     # terminal 2
    curl --json '{"email": "ada@example.org"}' http://127.0.0.1:8000/orders

Jobs are stored in var/fastapi beside this file, unless BATCHQ_URL names a Redis server.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from batchq import App
from batchq.sqlalchemy import enqueue_on_commit, use_outbox

app = App(spool=Path(__file__).parent / "var/fastapi")
# An engine connects on first use, so importing this module opens nothing.
engine = create_async_engine(os.environ.get("SHOP_DATABASE_URL", "sqlite+aiosqlite:///shop.db"))
Session = async_sessionmaker(engine, expire_on_commit=False)


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    receipt_sent: Mapped[bool] = mapped_column(default=False)


# With the outbox, a job is written in the order's transaction, so a crash after the commit cannot lose it.
use_outbox(app, engine, Base.metadata)


class NewOrder(BaseModel):
    email: str


@app.job(queue="mail", timeout=30)
async def send_receipt(order_id: int) -> None:
    async with Session.begin() as session:
        order = await session.get_one(Order, order_id)
        # A job can run more than once.
        if not order.receipt_sent:
            print("receipt to", order.email, flush=True)
            order.receipt_sent = True


@app.on_worker_stop
async def close_database() -> None:
    await engine.dispose()


@asynccontextmanager
async def lifespan(web: FastAPI) -> AsyncIterator[None]:
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield
    await engine.dispose()


web = FastAPI(lifespan=lifespan)


@web.post("/orders", status_code=201)
async def create_order(data: NewOrder) -> dict[str, int | str]:
    async with Session.begin() as session:
        order = Order(email=data.email)
        session.add(order)
        await session.flush()  # assigns order.id
        job = enqueue_on_commit(session, send_receipt, order.id)
    return {"order": order.id, "job": job.id}
