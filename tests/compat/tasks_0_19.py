"""The application whose jobs record the names of their parameters and the zones of their datetimes."""

import os
from datetime import datetime

from tasks import app, record

from batchq import current_job

if "FIRST_DEPLOYMENT" in os.environ:

    @app.job(queue="named")
    def charge(invoice: int, fee: int = 0):
        record(f"charge {invoice} {fee}")

else:

    @app.job(queue="named")
    def charge(invoice: int, discount: int = 0, fee: int = 0):
        record(f"charge {invoice} {discount} {fee}")


@app.job(queue="zoned")
def remind(when: datetime):
    record(f"remind {when.hour} {when.tzinfo}")


@app.job(queue="zoned", durable=True)
def plan(when: datetime):
    found = current_job().step("find", lambda: when)
    current_job().wait_for("go")
    record(f"plan {found.hour} {found.tzinfo}")
