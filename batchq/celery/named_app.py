"""Prepares the App that `batchq_app` names, which does not follow Celery's settings."""

from __future__ import annotations

import sys
from importlib import import_module

from celery import Celery

from batchq.app import App
from batchq.celery.settings import APP_OPTION, SHUTDOWN_TIMEOUT, prefix_for
from batchq.core.defaults import argument_for

_REMEDY = f"For Celery's limit, use {argument_for('celery_limits')}."
_STOP = (
    "The App that batchq_app names waits only 25 seconds when its pool stops. A longer task is then interrupted, and "
    f"fails unless it has acks_late. {_REMEDY} Or set shutdown_timeout."
)
_SIZE = f"The App that batchq_app names refuses tasks over 1 MiB. {_REMEDY} Or set max_payload."


def prepare_for_pool(app: App) -> None:
    """Load the handlers of Django's App, and let the pool wait for its tasks as Celery's worker does."""
    if app is getattr(sys.modules.get("batchq.django"), "app", None):
        _load_django_handlers(app)
    if app.registry.defaults.celery_limits and "shutdown_timeout" not in app.settings.sources:
        read_code = app.producer.read_code
        app.producer.read_code = lambda: {"shutdown_timeout": SHUTDOWN_TIMEOUT, **read_code()}
        app.producer.forget_settings()


def _load_django_handlers(app: App) -> None:
    if app.registry.defaults.celery_loads_django:
        import_module("batchq.django.worker")
    elif missing := import_module("batchq.django").unloaded_imports():
        app.registry.warnings.append(
            f"This Celery pool has not loaded these modules of BATCHQ['IMPORTS']: {', '.join(missing)}. Their jobs and "
            "schedules need another pool, such as manage.py batchq start. To run them here, list the modules in "
            f"Celery's imports, or use {argument_for('celery_loads_django')}."
        )


def unset_warnings(celery: Celery, app: App) -> dict[str, str]:
    """By setting, return the warnings that apply unless the user sets it."""
    options = celery.conf.broker_transport_options
    if options.get(APP_OPTION) is None:
        return {}
    warnings: dict[str, str] = {}
    if not app.registry.defaults.celery_limits:
        warnings |= {"shutdown_timeout": _STOP, "max_payload": _SIZE}
    if given := options.get("global_keyprefix"):
        warnings["prefix"] = (
            "global_keyprefix does not apply to the App that batchq_app names, so its pools miss the tasks that were "
            f'sent without batchq_app. To run those, give the App prefix="{prefix_for(given)}". To keep its present '
            'jobs instead, give it prefix="bq".'
        )
    return warnings
