"""Django's tasks framework: `django.tasks`, or the `django-tasks` backport if the project uses that."""

import json
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import django
from django.conf import settings

from batchq.core.util.scalars import without_numpy

_is_backport = django.VERSION < (6,) or any(name.split(".")[0] == "django_tasks" for name in settings.INSTALLED_APPS)
_package = "django_tasks" if _is_backport else "django.tasks"
if find_spec(_package) is None:
    raise ImportError("The batchq task backend needs Django 6 or the django-tasks package.")

base: Any = import_module(f"{_package}.base")
exceptions: Any = import_module(f"{_package}.exceptions")
signals: Any = import_module(f"{_package}.signals")
task_backends: Any = import_module(_package).task_backends
_normalize: Any = import_module("django_tasks.utils" if _is_backport else "django.utils.json").normalize_json
BaseTaskBackend: Any = import_module(f"{_package}.backends.base").BaseTaskBackend
InvalidTask: Any = getattr(exceptions, "InvalidTask", None) or exceptions.InvalidTaskError
Task: Any = base.Task


def normalize_json(value: object) -> Any:
    """Convert a value as Django documents for tasks. The round trip also converts SafeString and integer keys."""
    return json.loads(json.dumps(_normalize(without_numpy(value)), allow_nan=False))
