"""The application that `defaults.py` runs. Each system imports only its own library, because memory is measured."""

import os
from typing import Any


def work(number: int, pad: str) -> None:
    os.write(ledger, b".")


def create(system: str, url: str) -> tuple[Any, Any]:
    """Return an app, and its handler or task."""
    if system == "batchq":
        from batchq import App

        native = App(url)
        return native, native.job(name="work")(work)
    from celery import Celery

    celery = Celery("benchmark", broker=url)
    if system == "celery on batchq":
        celery.conf.broker_transport = "batchq.celery:Transport"
    return celery, celery.task(name="work", shared=False)(work)


if "BENCHMARK_LEDGER" in os.environ:
    ledger = os.open(os.environ["BENCHMARK_LEDGER"], os.O_WRONLY | os.O_APPEND)
    app, _ = create(os.environ["BENCHMARK_SYSTEM"], os.environ["BENCHMARK_URL"])
