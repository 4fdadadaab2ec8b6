"""Enqueue jobs from a single-file Django application.

    pip install django uvicorn
    batchq start -n 1 producer_django:app                          # terminal 1
    uvicorn producer_django:web --port 8000                        # terminal 2
    curl -d '{"to": "ada@example.org"}' http://127.0.0.1:8000/mail

A job enqueued inside a transaction can run before the commit, or despite a rollback, so use `enqueue_on_commit`.
For a project with apps and manage.py, see django_project.
"""

from __future__ import annotations

import json
import secrets

import django
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path

from batchq import App

app = App()


@app.job(queue="mail", timeout=30)
def send_mail(to: str) -> None:
    print("mail to", to, flush=True)


async def mail(request: HttpRequest) -> JsonResponse:
    """Enqueue immediately, without blocking the event loop. This view has no transaction."""
    ref = await send_mail.aenqueue(json.loads(request.body)["to"])
    return JsonResponse({"id": ref.id, "spooled": ref.spooled}, status=202)


def order(request: HttpRequest) -> JsonResponse:
    """Enqueue when the transaction commits."""
    to = json.loads(request.body)["to"]
    with transaction.atomic():
        send_mail.enqueue_on_commit(to)
    return JsonResponse({}, status=202)


settings.configure(
    SECRET_KEY=secrets.token_hex(),
    ALLOWED_HOSTS=["127.0.0.1", "testserver"],
    ROOT_URLCONF=__name__,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
urlpatterns = [path("mail", mail), path("order", order)]
web = get_asgi_application()
