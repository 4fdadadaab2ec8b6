"""An application module and an NDJSON writer for the import tests."""

from __future__ import annotations

import json
from typing import Any

APP = """
import os
from batchq import App, Dead

app = App()


@app.job(queue="typed", max_attempts=1)
def load(n: int, paid: bool, price: float | None, tags: list[str], note: str, when="never") -> None:
    if n == 13:
        raise Dead("thirteen")


@app.job(queue="open")
def anything(*args, **kwargs) -> None:
    pass
"""


def ndjson(*rows: dict[str, Any]) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)
