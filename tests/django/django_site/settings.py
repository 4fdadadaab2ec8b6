"""Settings of the test project."""

import os
from pathlib import Path

import django

SECRET_KEY = "test"
INSTALLED_APPS = ["batchq.django", "django_site"]
if django.VERSION < (6, 1):
    # The tasks of Django 6.0 take no options for their backend.
    INSTALLED_APPS.append("django_tasks")
DATABASES = {
    name: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{name}.db", "TEST": {"NAME": f"test_{name}.db"}}
    for name in ("default", "orders")
}
BATCHQ = {
    "URL": os.environ["SITE_URL"],
    "PREFIX": os.environ["SITE_PREFIX"],
    "PID_FILE": Path("pool.pid"),
    "IMPORTS": ["django_site.elsewhere"],
}
TASKS = {"default": {"BACKEND": "batchq.django.backend.BatchqBackend", "QUEUES": ["default", "reports"]}}
