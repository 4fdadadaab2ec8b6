"""Load the app for a pool: once in the master, or with --no-preload once in each worker."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import NamedTuple

import psutil

from batchq import log
from batchq.app import App
from batchq.core.config import Settings
from batchq.errors import ConfigError
from batchq.master import forking
from batchq.master.description import AppDescription, describe
from batchq.system.libraries.gevent import refuse_patched_threads
from batchq.system.libraries.numeric import ThreadLimit
from batchq.worker.recycle import check_memory_limits, rss_bytes

Importer = Callable[[], App]


class Application(NamedTuple):
    description: AppDescription
    #: Returns the app, importing it if necessary. Only workers call this.
    load: Importer


def prepare(import_app: Importer, initial: Settings) -> tuple[Application, Settings]:
    """Check the app and get ready to fork. `initial` holds the settings that are known without importing the app."""
    thread_limit = ThreadLimit(initial.processes)
    application, settings = _preload(import_app) if initial.preload else _defer(import_app)
    if initial.preload and not settings.preload:
        raise ConfigError(
            "The app cannot turn off preload, because it has been imported by then. "
            "Use --no-preload, BATCHQ_PRELOAD=false or [tool.batchq]."
        )
    thread_limit.correct(settings.processes)
    if any(handler.is_async for handler in application.description.handlers.values()):
        # Import asyncio before the fork, and only if needed: it is a tenth of a worker's memory.
        import_module("asyncio")
    forking.close_connections()
    forking.warn_about_sockets()
    return application, settings


def _load(import_app: Importer) -> App:
    app = import_app()
    settings = app.settings
    log.setup_all(settings.log_format, settings.log_level, explicit=settings.sources)
    refuse_patched_threads()
    if settings.concurrency > 1:
        from batchq.worker.concurrent import check_concurrency

        check_concurrency(app.registry, settings)
    app.close()
    return app


def _preload(import_app: Importer) -> tuple[Application, Settings]:
    app = _load(import_app)
    if app.settings.max_rss_bytes or app.settings.max_rss_hard_bytes:
        # Pages of shared libraries count towards a forked worker's size only once it uses them.
        memory = psutil.Process().memory_info()
        check_memory_limits(app.settings, memory.rss - getattr(memory, "shared", 0))
    return Application(describe(app), lambda: app), app.settings


def _defer(import_app: Importer) -> tuple[Application, Settings]:
    from batchq.master.probe import call_in_child

    load = partial(_load_in_worker, import_app, os.getcwd())
    description, settings, folder = call_in_child(partial(_inspect, import_app))
    # If the app changes directory, relative paths must still mean the same to the master and the workers.
    os.chdir(folder)
    log.setup(settings.log_format, settings.log_level)
    return Application(description, load), settings


def _inspect(import_app: Importer) -> tuple[AppDescription, Settings, str]:
    app = _load(import_app)
    check_memory_limits(app.settings, rss_bytes(os.getpid()))
    return describe(app), replace(app.settings, sources=dict(app.settings.sources)), os.getcwd()


def _load_in_worker(import_app: Importer, folder: str) -> App:
    os.chdir(folder)
    return _load(import_app)
