"""`batchq groups`: the backlogs of groups and sequences, and halted sequences."""

import click

from batchq.admin.groups import ORDERS, SCAN_LIMIT, Backlogs, Order, Ranking, read_backlogs
from batchq.cli.exits import flush, say
from batchq.cli.output import Column, OutputTable, json_line, span, write
from batchq.cli.params import note_unknown_queue, open_app, takes_json, takes_queue, takes_store, whole
from batchq.client.jobs import queues_of
from batchq.core.storage.store import MAX_JOBS
from batchq.core.util.text import plural


@click.command("groups")
@takes_queue
@click.option(
    "--by", "order", type=click.Choice(ORDERS), default="largest", show_default=True, help="What comes first."
)
@click.option(
    "-n", "--limit", type=whole(1, MAX_JOBS), default="10", metavar="N", help="Rows per list and queue.  [default: 10]"
)
@click.option(
    "--scan",
    type=whole(1, 2**31 - 1),
    default=str(SCAN_LIMIT),
    metavar="N",
    help=f"Examine about this many groups and sequences per queue.  [default: {SCAN_LIMIT}]",
)
@takes_json
@takes_store
def groups(
    queue: str | None, order: Order, limit: int, scan: int, as_json: bool, url: str | None, prefix: str | None
) -> None:
    """List the groups and sequences with the largest or oldest backlogs, and halted sequences.

    AGE is the time since the backlog's first job was enqueued. --json prints one object per queue, with both orders.

    \b
    batchq groups --by oldest
    batchq jobs --job-group acme          list a group
    batchq cancel --sequence order-42     cancel a sequence
    """
    with open_app(url, prefix, only_look=True) as app:
        note_unknown_queue(app, queue)
        found = {name: read_backlogs(app.store, name, limit, scan) for name in queues_of(app.store, queue)}
        limited = sum(app.store.stats(name).limited for name in found)
        found = {name: backlogs for name, backlogs in found.items() if not backlogs.is_empty}
        now_ms = app.store.now_ms()
    if as_json:
        for name, backlogs in found.items():
            json_line({"queue": name, **backlogs.as_dict()}, indent=False)
    else:
        _print_backlogs("GROUP", "READY", {name: one.groups for name, one in found.items()}, order, now_ms)
        _print_backlogs("SEQUENCE", "JOBS", {name: one.sequences for name, one in found.items()}, order, now_ms)
        _print_halted(found, now_ms)
    flush()
    if limited:
        say(f"batchq: the groups leave out {plural(limited, 'job')} behind a limit; see `batchq jobs --by group`")
    elif not found:
        say("batchq: no group or sequence has a backlog")


def _print_backlogs(kind: str, counted: str, rankings: dict[str, Ranking], order: Order, now_ms: int) -> None:
    rows = [
        (queue, one.name, str(one.jobs), span(now_ms - one.enqueued_ms) if one.enqueued_ms else "-", one.first_id)
        for queue, ranking in rankings.items()
        for one in ranking.by(order)
    ]
    if rows:
        numbers = Column(counted, right=True), Column("AGE", right=True)
        OutputTable(Column("QUEUE"), Column(kind), *numbers, Column("FIRST JOB", fixed=True, optional=1)).page(rows)
        write("\n")
    flush()
    for queue, ranking in rankings.items():
        if ranking.is_partial:
            say(f"batchq: only the first {ranking.examined} {kind.lower()}s of {queue} were examined; raise --scan")


def _print_halted(found: dict[str, Backlogs], now_ms: int) -> None:
    rows = [
        (queue, one.sequence, one.id, span(now_ms - one.died_ms), one.error)
        for queue, backlogs in found.items()
        for one in backlogs.halted
    ]
    if rows:
        job = Column("DEAD JOB", fixed=True), Column("SINCE", right=True), Column("ERROR")
        OutputTable(Column("QUEUE"), Column("HALTED SEQUENCE"), *job).page(rows)
        flush()
        total = sum(backlogs.halted_count for backlogs in found.values())
        say(f"batchq: {total} halted. A sequence continues when its dead job is requeued or purged.")
