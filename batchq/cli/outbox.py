"""Finds the app's transactional outbox and job sources for commands that otherwise need only the store."""

import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import redirect_stdout
from functools import partial

from batchq.app import App
from batchq.cli.exits import say
from batchq.cli.loading import load_app, running_pools
from batchq.features import outbox

#: How long a command waits for the app's import, which may itself wait for a database.
TIMEOUT_S = 10.0
#: An import is slow if it takes longer than this.
SLOW_S = 1.0
#: The errors of `signal.signal` and `asyncio.get_event_loop` outside the main thread.
_MAIN_THREAD_ERRORS = ("only works in main thread", "no current event loop in thread")


def _warn_of_other_store(imported: App) -> None:
    say("batchq: warning: the app's code sets another url or prefix than this command uses; pass --url and --prefix")


def may_have_outbox(app: App) -> bool:
    """Return False if the configured app's running pools all report that it has no outbox and no job sources."""
    pools = running_pools(app)
    return not pools or any(one.get("has_jobs_elsewhere", True) for one in pools)


def attach_outbox(
    app: App, on_other_store: Callable[[App], None] = _warn_of_other_store, *, if_slow: Callable[[], None] | None = None
) -> None:
    """Give an app from `open_app` the outbox and job sources of the configured app, which it may not have imported.

    An import that is too slow continues in the background, so a server gets the outbox later. `on_other_store` gets
    the imported app if its code selects another store. `if_slow` is called while a slow import continues.
    """
    # Without a URL, `open_app` has already tried to import it.
    if (spec := app.settings.app) is None or app.settings.url is None:
        return
    result: Future[str | None] = Future()
    attach = partial(_attach, app, spec, on_other_store)
    thread = threading.Thread(target=lambda: result.set_result(attach()), name="batchq-import", daemon=True)
    stdout = sys.stdout
    with redirect_stdout(sys.stderr):
        thread.start()
        if if_slow is not None and not wait([result], SLOW_S).done:
            with redirect_stdout(stdout):
                if_slow()
        problem = result.result() if wait([result], TIMEOUT_S).done else f"{spec} takes over {TIMEOUT_S:g} s to import"
        if problem is not None and any(text in problem for text in _MAIN_THREAD_ERRORS):
            problem = attach()
    if problem is not None:
        say(f"batchq: warning: the app's code, which may set a prefix or an outbox, is not read, because {problem}")


def _attach(app: App, spec: str, on_other_store: Callable[[App], None]) -> str | None:
    """Return the reason if this fails."""
    try:
        if outbox.tables_of(app.producer):
            return None
        loaded = load_app(spec)
        app.registry.sources = loaded.registry.sources
        tables = outbox.tables_of(loaded.producer)
        own, its = app.settings, loaded.producer.set_flags(app.producer.flags)
    except Exception as error:  # noqa: BLE001 - a framework has its own errors for wrong settings
        return str(error).partition("\n")[0]
    if (its.store_url, its.prefix) != (own.store_url, own.prefix):
        on_other_store(loaded)
    # Django's app may be this one, and must keep reading its settings.
    if tables:
        outbox.sources[app.producer] = lambda: tables
    return None
