"""`batchq pause` and `batchq resume`: stop and restart claims from a queue."""

import click

from batchq.cli.output import write
from batchq.cli.params import note_unknown_queue, open_app, takes_store


@click.command("pause")
@click.argument("queue", metavar="QUEUE")
@takes_store
def pause(queue: str, url: str | None, prefix: str | None) -> None:
    """Pause QUEUE until `batchq resume`. Running jobs continue, and jobs can still be enqueued.

    \b
    batchq pause mail
    """
    with open_app(url, prefix) as app:
        note_unknown_queue(app, queue)
        app.pause(queue)
    write(f"{queue}  paused\n")


@click.command("resume")
@click.argument("queue", metavar="QUEUE")
@takes_store
def resume(queue: str, url: str | None, prefix: str | None) -> None:
    """Resume the paused QUEUE.

    \b
    batchq resume mail
    """
    with open_app(url, prefix) as app:
        note_unknown_queue(app, queue)
        app.resume(queue)
    write(f"{queue}  resumed\n")
