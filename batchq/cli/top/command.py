"""`batchq top`: the live view."""

import sys

import click

from batchq.cli.control import local_status, takes_pid_file
from batchq.cli.exits import ended_by_sigterm
from batchq.cli.outbox import attach_outbox
from batchq.cli.output import on_terminal
from batchq.cli.params import open_app, takes_store
from batchq.cli.status import takes_interval


@click.command("top")
@takes_interval("1s", "Refresh interval.")
@takes_pid_file
@takes_store
def top(every_ms: int, pid_file: str | None, url: str | None, prefix: str | None) -> None:
    """Watch queues, workers and throughput live. Pause queues, and inspect, requeue or delete dead jobs.

    Problems come first, as in `batchq status`. The longest-running jobs are listed first. It sends the store fewer than
    20 commands per second, so with many queues each is refreshed less often. If the store is unavailable and a pid file
    is configured, it shows this host's workers.

    \b
    batchq top
    batchq top --url redis://127.0.0.1:6379/0 --every 2s
    """
    if not on_terminal() or not sys.stdin.isatty():
        raise click.UsageError("top needs a terminal; use `batchq status --watch` instead", click.get_current_context())
    from batchq.cli.top.screen import run

    with ended_by_sigterm(), open_app(url, prefix, only_look=True, brief=True) as app:
        if url is None:
            attach_outbox(app)
        run(app, every_s=every_ms / 1000, local=lambda: local_status(pid_file))
