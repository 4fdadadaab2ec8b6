"""The application whose imports pass their cells as text in 0.18.0, and are converted by later releases."""

from decimal import Decimal

from batchq import App

app = App()


@app.job(name="book")
def book(number: int, paid: bool, total: Decimal):
    with open("runs.log", "a") as log:
        log.write(f"{number!r} {paid!r} {total!r}\n")
