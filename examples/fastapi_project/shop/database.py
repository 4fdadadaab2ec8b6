import base64
import secrets
from collections.abc import AsyncIterator

from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from .config import settings

# An engine connects on first use, so each worker opens its own connections.
engine = create_async_engine(settings.database_url, pool_pre_ping=True)
Session = async_sessionmaker(engine, expire_on_commit=False)


async def get_session() -> AsyncIterator[AsyncSession]:
    """Only requests use this dependency. A job opens its own session."""
    async with Session() as session:
        yield session


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    receipt_sent: Mapped[bool] = mapped_column(default=False)
    paid: Mapped[bool] = mapped_column(default=False)


def new_secret() -> str:
    return "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode()


class Endpoint(Base):
    """A URL that gets a signed webhook for each order."""

    __tablename__ = "endpoints"

    url: Mapped[str] = mapped_column(primary_key=True)
    secret: Mapped[str] = mapped_column(default=new_secret)
