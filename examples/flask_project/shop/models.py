import base64
import secrets

from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import Mapped, mapped_column

db = SQLAlchemy()


class Order(db.Model):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    email: Mapped[str]
    receipt_sent: Mapped[bool] = mapped_column(default=False)


def new_secret() -> str:
    return "whsec_" + base64.b64encode(secrets.token_bytes(32)).decode()


class Endpoint(db.Model):
    """A URL that gets a signed webhook for each order."""

    __tablename__ = "endpoints"

    url: Mapped[str] = mapped_column(primary_key=True)
    secret: Mapped[str] = mapped_column(default=new_secret)
