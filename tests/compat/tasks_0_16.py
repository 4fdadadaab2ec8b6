"""The application whose imports convert their cells, which needs 0.16.0 or later."""

from datetime import date
from decimal import Decimal

from batchq import App

app = App()


@app.job(name="bill")
def bill(code: str, total: Decimal, due: date, note: str | None):
    with open("runs.log", "a") as log:
        log.write(f"{code} {total!r} {due.isoformat()} {note!r}\n")
