"""Compares the stores that two sets of settings select."""

import os
from collections.abc import Iterator
from contextlib import suppress

from batchq.core.handlers.mistakes import Mistake
from batchq.core.settings.config import Settings, masked
from batchq.errors import BatchqError
from batchq.stores.factory import open_store


def other_store(outside: Settings, in_app: Settings) -> Iterator[Mistake]:
    """Report an app whose code selects another store than the settings `outside` it, which most commands use."""
    if outside.url is None or outside.sources["url"].startswith("-"):
        # Commands then import the app, or get their own flags.
        return
    if str(outside.app).startswith("batchq.django"):
        # `manage.py batchq` gives Django's settings to every command.
        return
    if (outside.store_url, outside.prefix) == (in_app.store_url, in_app.prefix):
        return
    # An invalid URL is reported by whatever uses it.
    with suppress(BatchqError):
        used, other = destination(in_app), destination(outside)
        if used != other:
            why = (
                f"The app's code selects {used}, but commands such as jobs and cancel use {other}, because they do "
                f"not import the app if {outside.sources['url']} is set. Set url and prefix in one place."
            )
            yield Mistake("other_store", None, why)


def destination(settings: Settings) -> str:
    """Return the store and its prefix in a normalized form, without connecting."""
    if settings.store_url.startswith("spool:"):
        return f"spool:{os.path.realpath(settings.own_spool)}"
    store = open_store(settings.store_url, settings, make=False)
    place = str(getattr(store, "destination", masked(settings.store_url)))
    store.close()
    return place
