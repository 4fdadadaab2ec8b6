"""A shop with a PostgreSQL schema for each tenant. It sends each tenant's events as webhooks, in order.

Events go through the transactional outbox, so one that is committed arrives even if this process is killed.
In this folder, with batchq installed and an empty database named `shop`:

    pip install fastapi uvicorn sqlalchemy 'psycopg[binary]' aiohttp certifi
    export SHOP_DATABASE_URL=postgresql+psycopg://localhost/shop SHOP_ALLOW=127.0.0.1/32
    python service.py                                             # creates the shared tables
    python receiver.py 8765                                       # terminal 1: a tenant's endpoint
    batchq start -n 1 --concurrency 20 service:app                # terminal 2
    uvicorn service:web --port 8000                               # terminal 3
    curl --json '{"name": "acme", "url": "http://127.0.0.1:8765/acme"}' http://127.0.0.1:8000/tenants
    curl --json '{"item": "anvil"}' http://127.0.0.1:8000/tenants/acme/orders
    BATCHQ_APP=service:app batchq status

Jobs are stored in var/shop beside this file, unless BATCHQ_URL names a Redis server.
A real service must authenticate callers.
"""

import base64
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field, HttpUrl
from sqlalchemy import create_engine, func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.schema import CreateSchema

from batchq import App, Dead, current_job, webhooks
from batchq.sqlalchemy import enqueue_on_commit, use_outbox

app = App(spool=Path(__file__).parent / "var/shop")
engine = create_engine(os.environ["SHOP_DATABASE_URL"])


class Shared(DeclarativeBase):
    """Tables in the public schema."""


class PerTenant(DeclarativeBase):
    """Tables in each tenant's schema."""


class Tenant(Shared):
    __tablename__ = "tenants"

    name: Mapped[str] = mapped_column(primary_key=True)
    url: Mapped[str]
    secret: Mapped[str]


class Order(PerTenant):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[str]


# All tenants share one outbox table.
use_outbox(app, engine, Shared.metadata)


def secrets_of(url: str) -> list[str]:
    """Look the secret up for each attempt, so that no job stores it."""
    with Session(engine) as session:
        tenant = session.get(Tenant, current_job().group)
        if tenant is None or tenant.url != url:
            raise Dead("The tenant has removed this endpoint.")
        return [tenant.secret]


# Private addresses are refused, except those in SHOP_ALLOW.
deliver = webhooks.register(
    app,
    secrets=secrets_of,
    # A failing delivery holds back the endpoint's later events for up to 35 hours.
    ordered=True,
    allow=os.environ.get("SHOP_ALLOW", "").split(),
)


def use_schema(session: Session, name: str) -> None:
    """Like SET LOCAL, this lasts until the end of the transaction."""
    session.execute(select(func.set_config("search_path", f"tenant_{name}, public", True)))


@contextmanager
def tenant_transaction(name: str) -> Iterator[tuple[Session, Tenant]]:
    with Session(engine) as session, session.begin():
        # The lock makes a tenant's transactions take turns, so its events are in the order of their commits.
        tenant = session.get(Tenant, name, with_for_update=True)
        if tenant is None:
            raise HTTPException(404, "No such tenant.")
        use_schema(session, name)
        yield session, tenant


def publish(session: Session, tenant: Tenant, kind: str, data: dict[str, int | str]) -> None:
    """Send an event if the transaction commits. Groups share the workers fairly between tenants."""
    enqueue_on_commit(session, deliver.options(group=tenant.name), tenant.url, {"type": kind, "data": data})


class NewTenant(BaseModel):
    name: str = Field(pattern=r"^[a-z][a-z0-9_]{0,39}$")
    url: HttpUrl


class NewOrder(BaseModel):
    item: str = Field(min_length=1, max_length=200)


web = FastAPI()


@web.post("/tenants", status_code=201)
def create_tenant(data: NewTenant) -> dict[str, str]:
    secret = "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode()
    with Session(engine) as session, session.begin():
        if session.get(Tenant, data.name) is not None:
            raise HTTPException(409, "This tenant exists.")
        session.add(Tenant(name=data.name, url=str(data.url), secret=secret))
        session.execute(CreateSchema(f"tenant_{data.name}"))
        use_schema(session, data.name)
        PerTenant.metadata.create_all(session.connection(), checkfirst=False)
    return {"secret": secret}


@web.post("/tenants/{name}/orders", status_code=201)
def create_order(name: str, data: NewOrder) -> dict[str, int]:
    with tenant_transaction(name) as (session, tenant):
        order = Order(item=data.item)
        session.add(order)
        session.flush()  # assigns order.id
        publish(session, tenant, "order.created", {"id": order.id, "item": order.item})
        return {"id": order.id}


if __name__ == "__main__":
    Shared.metadata.create_all(engine)
