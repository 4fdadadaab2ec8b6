import click
from email_validator import EmailNotValidError, validate_email
from flask import Blueprint, request
from flask.typing import ResponseReturnValue

from batchq.sqlalchemy import enqueue_on_commit

from .jobs import deliver, send_receipt
from .models import Endpoint, Order, db

blueprint = Blueprint("shop", __name__, cli_group=None)


@blueprint.post("/orders")
def create_order() -> ResponseReturnValue:
    try:
        address = validate_email(request.form["email"], check_deliverability=False)
    except EmailNotValidError as error:
        return {"email": str(error)}, 400
    order = Order(email=address.normalized)
    db.session.add(order)
    db.session.flush()  # assigns order.id
    job = enqueue_on_commit(db.session, send_receipt, order.id)
    for url in db.session.scalars(db.select(Endpoint.url)):
        enqueue_on_commit(db.session, deliver, url, {"type": "order.created", "order": order.id})
    db.session.commit()
    return {"order": order.id, "job": job.id}, 201


@blueprint.cli.command("add-endpoint")
@click.argument("url")
def add_endpoint(url: str) -> None:
    """Send webhooks to a URL, and print the secret that signs them."""
    endpoint = db.session.merge(Endpoint(url=url))
    db.session.commit()
    click.echo(endpoint.secret)
