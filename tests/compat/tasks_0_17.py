"""The application whose imports pass a cell's text to a validator, which needs 0.17.0 or later."""

from decimal import Decimal
from typing import Annotated

from pydantic import BeforeValidator

from batchq import App, Dead

app = App()


def parse_weight(text):
    """This fails on a converted value."""
    return text.replace(".", "").replace(",", ".")


@app.job(name="ship")
def ship(code: str, weight: Annotated[Decimal, BeforeValidator(parse_weight)], fee: Decimal, note: str | None):
    if note == "closed":
        raise Dead("The depot is closed.")
    with open("runs.log", "a") as log:
        log.write(f"{code} {weight!r} {fee!r} {note!r}\n")
