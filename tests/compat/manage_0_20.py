"""A Django project with the default outbox in `shop.db`. `crash` commits a job, and ends before it is sent."""

import os
import sys

import django
from django.conf import settings
from django.core.management import execute_from_command_line
from django.db import connection, transaction

from batchq.django import app

DATABASE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}


@app.job(name="receipt", queue="receipts")
def receipt(order: int):
    with open("runs.log", "a") as log:
        log.write(f"receipt {order}\n")


if __name__ == "__main__":
    settings.configure(DATABASES={"default": DATABASE}, INSTALLED_APPS=["batchq.django"])
    django.setup()
    if sys.argv[1] == "crash":
        with transaction.atomic():
            transaction.on_commit(lambda: os._exit(0))
            connection.cursor().execute("DELETE FROM django_migrations WHERE app = 'none'")
            receipt.enqueue(7)
    execute_from_command_line()
