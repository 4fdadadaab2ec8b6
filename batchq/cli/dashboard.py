"""`batchq dashboard`: serves the web dashboard."""

import hmac
import os
import pkgutil
import secrets
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import click

from batchq import log
from batchq.cli.exits import say
from batchq.cli.ingress import listen_at
from batchq.cli.loading import add_cwd_to_path, describe
from batchq.cli.outbox import attach_outbox
from batchq.cli.params import open_app, takes_store, whole
from batchq.core.settings.config import environment, state_folder
from batchq.errors import ConfigError
from batchq.system.listening import is_loopback

if TYPE_CHECKING:
    from batchq.dashboard import Dashboard


@click.command("dashboard")
@click.option("--host", default="127.0.0.1", metavar="HOST", help="Address to listen on.  [default: 127.0.0.1]")
@click.option("--port", type=whole(0, 65535), default="8000", metavar="PORT", help="[default: 8000; 0: any]")
@click.option("--auth", metavar="USER:PASSWORD", help="Require HTTP Basic authentication. env:NAME reads a variable.")
@click.option(
    "--allowed-host", "allowed_hosts", multiple=True, metavar="NAME", help="Accept this host name. Repeatable."
)
@click.option("--read-only", is_flag=True, help="Refuse every action.")
@click.option("--redact", metavar="MODULE:FUNCTION", help="A function that takes a job and returns the job to show.")
@takes_store
def dashboard(
    host: str,
    port: int,
    auth: str | None,
    allowed_hosts: tuple[str, ...],
    read_only: bool,
    redact: str | None,
    url: str | None,
    prefix: str | None,
) -> int:
    """Serve a web dashboard for queues, jobs, failures and workers.

    It needs only the store, but can enqueue and edit only the jobs of the app in BATCHQ_APP. Without --auth, it
    prints an address with a token, which stays valid after a restart. Access from other machines requires --auth.

    \b
    batchq dashboard --port 8000
    """
    require_extra()
    from batchq.dashboard import Dashboard
    from batchq.dashboard.security import token_auth

    if auth is None and (allowed_hosts or not is_loopback(host)):
        raise click.UsageError("Access from other machines requires authentication. Add --auth USER:PASSWORD.")
    if auth is None:
        own = _own_token()
        token = _token_for(own, read_only=read_only, redact=redact)
        authenticate, page = token_auth(token, own), f"?token={token}"
    else:
        authenticate, page = _basic_auth(auth), ""
    hook = None if redact is None else _load_hook(redact)
    with open_app(url, prefix, only_look=True, fallback=False, handlers=None if read_only else True) as app:
        if read_only and url is None:
            attach_outbox(app)
        log.setup(app.settings.log_format, app.settings.log_level, explicit=app.settings.sources)
        # Opening the store reports an invalid URL, but does not connect.
        app.store.monitor()
        web = Dashboard(app, auth=authenticate, allowed_hosts=(host, *allowed_hosts), read_only=read_only, redact=hook)
        return serve(web, host, port, page)


def _own_token() -> str:
    """Keep the token in a private file if possible, so that bookmarks and open pages outlast a restart."""
    token = secrets.token_hex(24)
    with suppress(OSError, RuntimeError):
        path = state_folder(environment()) / "dashboard-token"
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        with suppress(FileExistsError), open(path, "x", opener=partial(os.open, mode=0o600)) as file:
            file.write(token)
        token = path.read_text().strip() or token
    return token


def _token_for(own: str, *, read_only: bool, redact: str | None) -> str:
    """Give a restricted dashboard a token that does not reveal the one of a dashboard that allows more."""
    if not read_only and redact is None:
        return own
    return hmac.new(own.encode(), f"{read_only} {redact}".encode(), "sha256").hexdigest()[:48]


def require_extra() -> None:
    if missing := [name for name in ("starlette", "jinja2", "uvicorn") if find_spec(name) is None]:
        raise ConfigError(f"The dashboard needs the `dashboard` extra. Run pip install {' '.join(missing)}")


def _basic_auth(value: str) -> Callable[[Any], str]:
    from batchq.dashboard import basic_auth

    if value.startswith("env:"):
        name = value.removeprefix("env:")
        if not (value := environment().get(name, "")):
            raise ConfigError(f"The environment variable {name} for --auth is not set.")
    user, _, password = value.partition(":")
    return basic_auth(user, password)


def _load_hook(spec: str) -> Any:
    add_cwd_to_path()
    try:
        hook = pkgutil.resolve_name(spec)
    except Exception as error:
        raise ConfigError(f"Cannot load {spec} for --redact: {describe(error)}") from error
    if not callable(hook):
        raise ConfigError(f"--redact needs a function, and {spec} is not one. Use MODULE:FUNCTION.")
    return hook


def serve(web: Dashboard, host: str, port: int, page: str = "") -> int:
    """Serve until SIGINT or SIGTERM, and return the exit code."""
    import uvicorn

    config = uvicorn.Config(
        web,
        log_level="warning",
        lifespan="off",
        ws="none",
        proxy_headers=False,
        timeout_keep_alive=75,
        timeout_graceful_shutdown=20,
    )
    server, listening = uvicorn.Server(config), listen_at(host, port)

    def stop(number: int, frame: object) -> None:
        server.should_exit = True

    # uvicorn raises the signal again after it has shut down.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, stop)
    shown = f"[{host}]" if ":" in host else host
    say(f"Dashboard listening on http://{shown}:{listening.getsockname()[1]}/{page} (press Ctrl-C to stop)")
    server.run(sockets=[listening])
    return 0 if server.started else 1
