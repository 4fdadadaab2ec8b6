"""The entry point for `batchq start batchq.django.worker`. Importing it sets up Django and registers all handlers."""

import sys

import django
from django.apps import apps
from django.conf import settings
from django.utils.module_loading import import_string

import batchq.django

if not apps.ready:
    django.setup()

app = batchq.django.app
_modules = batchq.django.autodiscover()

# The backend needs Django 6 or django-tasks, so it is imported only if TASKS names it or a subclass.
for _backend in getattr(settings, "TASKS", {}).values():
    import_string(_backend["BACKEND"])
if "batchq.django.backend" in sys.modules:
    from batchq.django.backend import register_tasks

    register_tasks(_modules)
