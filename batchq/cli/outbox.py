"""Finds the app's transactional outbox for commands that otherwise need only the store."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from typing import TYPE_CHECKING

from batchq.cli.exits import say

if TYPE_CHECKING:
    from batchq.app import App


def attach_outbox(app: App) -> None:
    """Give an app from `open_app` the outbox of the configured app, which it may not have imported."""
    from batchq.cli.loading import load_app
    from batchq.errors import AppError, ConfigError
    from batchq.features import outbox

    # Without a URL, `open_app` has already tried to import it.
    if (spec := app.settings.app) is None or app.settings.url is None or outbox.tables_of(app.producer):
        return
    try:
        with redirect_stdout(sys.stderr):
            tables = outbox.tables_of(load_app(spec).producer)
    except (AppError, ConfigError) as error:
        say(f"batchq: warning: the app's outbox, if it has one, is not read, because {str(error).splitlines()[0]}")
        return
    # Django's app may be this one, and must keep reading its settings.
    if tables:
        outbox.sources[app.producer] = lambda: tables
