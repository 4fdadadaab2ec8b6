"""The app of `mixed.py`. Each handler appends its name and a number to the file in BATCHQ__OUT."""

import os
import time
from typing import Any

from batchq import App, webhooks

app = App()
deliver = webhooks.register(app, secrets=["whsec_YmVuY2htYXJrLXNlY3JldC1vZi0zMi1ieXRlcy4uLi4="], allow=["127.0.0.1/32"])


def load_django(count: int) -> list[Any]:
    """Use the memory of a site that has this many models, each with 20 fields and a form."""
    import django
    from django.conf import settings

    contrib = ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")
    settings.configure(INSTALLED_APPS=[f"django.contrib.{name}" for name in contrib], SECRET_KEY="benchmark")
    django.setup()
    from django.db import models
    from django.forms import modelform_factory

    forms = []
    for number in range(count):
        members = {"__module__": __name__, "Meta": type("Meta", (), {"app_label": "auth"})}
        members |= {f"field{index}": models.CharField(max_length=50) for index in range(20)}
        forms.append(modelform_factory(type(f"Model{number}", (models.Model,), members), fields="__all__"))
    return forms


if MODELS := int(os.environ.get("BATCHQ__MODELS", "0")):
    FORMS = load_django(MODELS)


def note(name: str, number: float) -> None:
    with open(os.environ["BATCHQ__OUT"], "a") as out:
        out.write(f"{name} {number}\n")


@app.job
def report(seconds: float) -> None:
    time.sleep(seconds)
    note("report", 1)


@app.job(batch=500)
def save(rows: list[Any]) -> None:
    time.sleep(0.05)
    note("rows", len(rows))


@app.job(queue="mail")
def mail(sent_at: float) -> None:
    note("mail", time.time() - sent_at)
