"""Checks of the settings and the app, for `batchq doctor`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Protocol

from batchq.core.config import Settings, masked
from batchq.core.finding import Finding
from batchq.core.registry import Registry
from batchq.core.store import Store
from batchq.core.text import plural
from batchq.errors import (
    AppError,
)
from batchq.stores.factory import open_store


class CheckedApp(Protocol):
    """The parts of an App that the checks use."""

    registry: Registry

    @property
    def settings(self) -> Settings: ...
    @property
    def store(self) -> Store: ...


def check_settings(settings: Settings) -> Finding:
    # `doctor` sets --socket-timeout itself, so do not report it as configured.
    given = [f"{key} ({source})" for key, source in settings.sources.items() if source != "--socket-timeout"]
    return Finding("ok", "settings", f"configured: {', '.join(given)}" if given else "all defaults")


def check_app(load: Callable[[], CheckedApp | None], settings: Settings) -> Iterator[Finding]:
    try:
        app = load()
    except AppError as error:
        yield Finding("bad", "app", str(error).splitlines()[0], "run `batchq check` for details")
        return
    if app is None:
        yield Finding("warn", "app", "no app is configured, so handlers were not checked", "set BATCHQ_APP=module:app")
        return
    names = app.registry.names()
    if not names:
        yield Finding("bad", "app", "it has no handlers", "every job would be parked; register one with @app.job")
        return
    yield Finding("ok", "app", f"{plural(len(names), 'handler')} on queues {', '.join(app.registry.queues())}")
    in_app, checked = _destination(app.settings), _destination(settings)
    if in_app != checked:
        text = (
            f"the app's code sets a different store ({in_app}) from the one checked here ({checked}), and code "
            "overrides environment variables"
        )
        yield Finding("bad", "app", text, "set the store in one place; `batchq start --url` overrides both")
    unlimited = [name for name in names if not app.registry.get(name).timeout_ms]
    if unlimited and settings.timeout_ms is None:
        shown = ", ".join(unlimited[:5]) + (" ..." if len(unlimited) > 5 else "")
        yield Finding("warn", "app", f"no time limit: {shown}", "set timeout, or a hung handler will block its worker")


def _destination(settings: Settings) -> str:
    """Return the store and its prefix in a normalized form, without connecting."""
    store = open_store(settings.store_url, settings, make=False)
    place = str(getattr(store, "destination", masked(settings.store_url)))
    store.close()
    return place
