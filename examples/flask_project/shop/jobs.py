from flask import Flask, current_app
from flask.ctx import AppContext

from batchq import App, Dead, Invocation, Middleware, exponential, webhooks
from batchq.sqlalchemy import use_outbox

from . import config
from .mail import send_mail
from .models import Endpoint, Order, db


class FlaskContext(Middleware):
    """Gives each job its own application context, and so its own `db.session`, which closes when the job ends."""

    web: Flask

    def around_run(self, invocation: Invocation) -> AppContext:
        return self.web.app_context()


app = App()
context = FlaskContext()
app.add_middleware(context)


def init_app(web: Flask) -> None:
    app.configure(web.config["BATCHQ"])
    context.web = web
    with web.app_context():
        # Jobs are written in the order's transaction, so a crash after the commit cannot lose them.
        use_outbox(app, db.engine, db.metadata)


@app.job(queue="mail", max_attempts=12, backoff=exponential("5s"))
def send_receipt(order_id: int) -> None:
    """A job can run twice, so this marks the order. If the mail fails, the rollback lets a retry send it."""
    mark_sent = db.update(Order).filter_by(id=order_id, receipt_sent=False).values(receipt_sent=True)
    email = db.session.scalar(mark_sent.returning(Order.email))
    if email is None:
        return
    send_mail(email, "Your receipt", f"Thank you for order {order_id}.")
    db.session.commit()
    current_app.logger.info("Sent the receipt for order %s", order_id)


def secrets_of(url: str) -> list[str]:
    # A new context has its own session. The job's session would hold a connection until the receiver answers.
    with context.web.app_context():
        endpoint = db.session.get(Endpoint, url)
        if endpoint is None:
            raise Dead("The endpoint was removed.")
        return [endpoint.secret]


deliver = webhooks.register(
    app,
    secrets=secrets_of,
    allow=config.WEBHOOKS_ALLOW,
    endpoint_limit=2,  # A receiver that hangs can occupy only two of the 20 slots.
)
