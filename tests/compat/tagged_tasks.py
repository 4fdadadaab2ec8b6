"""Handlers whose values are stored as tags and blobs, for 0.5.0 and later. Each records the values that it gets."""

import hashlib
import math
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from types import SimpleNamespace

import numpy
from tasks import app, record

from batchq import current_job

#: The size of a value that goes to a blob.
LARGE = 40_960


@dataclass
class Invoice:
    due: date
    total: Decimal


class HTTPError(Exception):
    pass


def make_values():
    return {
        "bytes": b"\xff\x00",
        "floats": [math.nan, math.inf, -math.inf],
        "integer": -(2**70),
        "array": numpy.array([[1.5, 2], [3, 4]], dtype="float32"),
        "lookalike": {"$batchq": "float", "data": "nan"},
        "large bytes": bytes(range(256)) * (LARGE // 256),
        "large array": (numpy.arange(LARGE // 2) % 7).astype("int16").reshape(2, -1),
    }


def describe(values):
    """Return a text that differs if any value or type does."""

    def comparable(value):
        if isinstance(value, numpy.ndarray):
            return value.dtype.name, value.shape, comparable(value.tobytes())
        return hashlib.sha256(value).hexdigest()[:8] if type(value) is bytes else value

    return repr({name: comparable(value) for name, value in values.items()})


@app.job(queue="tagged", result=86_400)
def echo(label, values):
    record(f"{label} {describe(values)}")
    return values


@app.job(queue="tagged", result=86_400, durable=True, max_attempts=1)
def replay_values(label):
    def save(name, make):
        def function():
            record(f"{label}-{name}")
            return make()

        return job.step(name, function)

    def refuse():
        error = HTTPError("payment required")
        error.response = SimpleNamespace(status_code=402)
        raise error

    job = current_job()
    values = save("values", make_values)
    typed = save("typed", lambda: (Invoice(date(2030, 1, 31), Decimal("9.90")), {1}))
    ref = save("ref", lambda: app.enqueue("record", ["referenced"], job_id="referenced", queue="unserved"))
    save("unsaved", object)
    try:
        save("error", refuse)
    except HTTPError as error:
        failure = str(error), error.response.status_code
    from_child = job.invoke("child", echo, f"{label}-child", values)
    job.sleep("nap", 600)
    record(f"{label} {describe(values)} {describe(from_child)} {typed!r} {ref.get().args[0]} {failure}")
    return values
