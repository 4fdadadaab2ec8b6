"""The application with the handlers whose data needs 0.12.0 or later."""

from decimal import Decimal
from threading import Event

from tasks_0_10 import app, record

from batchq import current_job


@app.job(queue="typed", durable=True)
def branch_on_class():
    job = current_job()
    result = job.step("unsaved", Event)
    job.wait_for("go")
    record(f"event-{isinstance(result, Event)}")


@app.job(queue="typed", result=86_400)
def price() -> Decimal:
    return Decimal("12.50")
