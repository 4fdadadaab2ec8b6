"""`batchq batches` and `batchq batch`: the progress of batches."""

import time
from itertools import islice

import click

from batchq.cli.exits import DONE, FAILED, Failed, flush, say
from batchq.cli.output import Column, OutputTable, clean, fields, json_line, on_terminal, span, when, write
from batchq.cli.params import note_unknown_queue, open_app, takes_json, takes_limit, takes_queue, takes_store
from batchq.cli.status import takes_interval
from batchq.client.diagnosis import Diagnosis, sample_queue
from batchq.client.polling import OutageTolerance
from batchq.core.formats.batch import BatchStats


@click.command("batches")
@takes_queue
@takes_limit(100)
@takes_json
@takes_store
def batches(queue: str | None, limit: int, as_json: bool, url: str | None, prefix: str | None) -> None:
    """List batches by queue: unfinished ones first, then the most recently finished.

    PENDING counts unfinished jobs. Batches are kept for seven days after they finish, and while they have dead jobs.
    --json prints one object per line.

    \b
    batchq batches --queue mail
    """
    with open_app(url, prefix) as app:
        note_unknown_queue(app, queue)
        now_ms = app.store.now_ms()
        found = list(islice(app.batches(queue), limit or None))
    if as_json:
        for one in found:
            json_line(one.as_dict(), indent=False)
    elif found:
        numbers = [Column(name, right=True) for name in ("TOTAL", "PENDING", "DONE", "DEAD", "CANCELLED")]
        OutputTable(
            Column("ID", fixed=True), Column("NAME"), Column("QUEUE", optional=1), *numbers, Column("STATE")
        ).page((one.id, one.name, one.queue, *map(str, _numbers(one)), _state(one, now_ms)) for one in found)
    flush()
    if not found:
        say("batchq: no batches")


@click.command("batch")
@click.argument("batch_id", metavar="ID")
@takes_queue
@click.option("-w", "--watch", is_flag=True, help="Update until it finishes. Exit with 1 unless all jobs succeed.")
@takes_interval("1s", "Interval for --watch.")
@click.option("--close", is_flag=True, help="Close a batch that its producer left open.")
@takes_json
@takes_store
def batch(
    batch_id: str,
    queue: str | None,
    watch: bool,
    every_ms: int,
    close: bool,
    as_json: bool,
    url: str | None,
    prefix: str | None,
) -> int:
    """Show the progress of the batch ID.

    `batchq jobs --batch ID` lists its jobs. --json prints one object, or one per line with --watch.

    \b
    batchq batch 01h2x... --watch
    """
    with open_app(url, prefix) as app:
        found = app.get_batch(batch_id, queue) if batch_id.isprintable() else None
        if found is None:
            where = f"queue {queue}" if queue else "any queue"
            say(f"batchq: error: batch {clean(batch_id):.200}: not in {where}; it never started, or has expired")
            raise Failed
        if close:
            found.close()
        warned_open = False
        diagnosis = Diagnosis(
            app.producer,
            found.queue,
            lambda: sample_queue(app.store, stats.queue, [stats.id]),
            warn=lambda finding: say(f"batchq: {finding.text}"),
            warns_at_once=True,
        )
        tolerance = OutageTolerance(app.producer.clock)
        while True:
            with tolerance.poll():
                stats = found.progress()
                _show(stats, app.store.now_ms(), as_json=as_json, watch=watch)
                if not (warned_open or stats.closed or stats.pending):
                    warned_open = True
                    advice = "if its producer has exited, use --close"
                    say(f"batchq: the batch is still open but has no pending jobs; {advice}")
                if stats.pending:
                    diagnosis.warn_if_due()
                if not watch or stats.finished:
                    break
            time.sleep(every_ms / 1000)
    return FAILED if watch and stats.completed < stats.total else DONE


def _show(stats: BatchStats, now_ms: int, *, as_json: bool, watch: bool) -> None:
    if as_json:
        json_line(stats.as_dict(), indent=not watch)
    elif not watch:
        facts = [("id", stats.id), ("name", stats.name), ("queue", stats.queue)]
        numbers = zip(("total", "pending", "completed", "dead", "cancelled"), _numbers(stats), strict=True)
        facts += [(name, str(number)) for name, number in numbers]
        facts += [("began", when(stats.began_ms)), ("state", _state(stats, now_ms))]
        fields(facts)
    else:
        total, pending, completed, dead, cancelled = _numbers(stats)
        ended = total - pending
        line = f"{ended} of {total}: {completed} completed, {dead} dead, {cancelled} cancelled; {_state(stats, now_ms)}"
        if on_terminal():
            write(line + ("\n" if stats.finished else ""), control="\r\x1b[K")
        else:
            write(f"{line}\n")
    flush()


def _numbers(stats: BatchStats) -> tuple[int, int, int, int, int]:
    return stats.total, stats.pending, stats.completed, stats.dead, stats.cancelled


def _state(stats: BatchStats, now_ms: int) -> str:
    """Describe a batch's state in a few words."""
    if stats.finished:
        assert stats.ended_ms is not None
        return f"finished {span(now_ms - stats.ended_ms)} ago, after {span(stats.ended_ms - stats.began_ms)}"
    return ("closed" if stats.closed else "open") + f", began {span(now_ms - stats.began_ms)} ago"
