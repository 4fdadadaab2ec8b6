"""`batchq limits`: limiters and circuit breakers. `gates`, `trip` and `mend` are other names for its commands."""

from __future__ import annotations

from copy import copy

import click

from batchq.cli.exits import flush, say
from batchq.cli.output import Column, OutputTable, json_line, span, write
from batchq.cli.params import note_unknown_queue, open_app, span_ms, takes_json, takes_queue, takes_store


@click.group("limits", invoke_without_command=True, subcommand_metavar="[open|close ...]")
@takes_queue
@takes_json
@takes_store
def limits(queue: str | None, as_json: bool, url: str | None, prefix: str | None) -> None:
    """List active limiters and circuit breakers, with their running (BUSY) and waiting jobs.

    Each belongs to a handler, key or queue. Jobs that wait for one are delayed without using an attempt. --json prints
    one object per line.

    \b
    batchq limits --queue webhooks
    """
    if click.get_current_context().invoked_subcommand is None:
        _list(queue, as_json, url, prefix)
    elif queue or as_json or url or prefix:
        raise click.UsageError("put the options after open or close")


def _list(queue: str | None, as_json: bool, url: str | None, prefix: str | None) -> None:
    with open_app(url, prefix, only_look=True) as app:
        note_unknown_queue(app, queue)
        now_ms = app.store.now_ms()
        found = [(name, gate) for name in ([queue] if queue else app.store.queues()) for gate in app.store.gates(name)]
    if as_json:
        for name, gate in found:
            json_line({"queue": name, **gate._asdict()}, indent=False)
    elif found:
        numbers = [Column(title, right=True) for title in ("BUSY", "LIMIT", "RATE", "WAITING", "FAILURES")]
        OutputTable(Column("QUEUE"), Column("LIMITER", least=16), *numbers, Column("CIRCUIT", whole=True)).page(
            (
                *(name, gate.name, str(gate.busy), str(gate.limit or "-")),
                f"{gate.rate}/{span(gate.period_ms)}" if gate.rate else "-",
                *(str(gate.waiting), str(gate.failures)),
                f"open, {span(max(0, gate.until_ms - now_ms))} left" if gate.phase == "open" else gate.phase,
            )
            for name, gate in found
        )
    flush()
    if not found:
        say("batchq: no active limiters or circuit breakers")


@limits.command("open")
@click.argument("queue", metavar="QUEUE")
@click.argument("gate", metavar="NAME")
@click.option(
    "--for",
    "for_ms",
    type=span_ms,
    default="1h",
    show_default=True,
    metavar="DURATION",
    help="How long to keep the circuit open.",
)
@takes_store
def open_circuit(queue: str, gate: str, for_ms: int, url: str | None, prefix: str | None) -> None:
    """Open the circuit breaker NAME. Its jobs wait without using an attempt, and then one runs as a probe.

    Running jobs continue, and wait too if they fail. `batchq limits` lists the names.

    \b
    batchq limits open webhooks deliver:example.org:443 --for 2h
    """
    with open_app(url, prefix) as app:
        note_unknown_queue(app, queue)
        app.open_circuit(gate, queue, for_ms / 1000)
    write(f"{queue}  {gate}  open\n")


@limits.command("close")
@click.argument("queue", metavar="QUEUE")
@click.argument("gate", metavar="NAME")
@takes_store
def close_circuit(queue: str, gate: str, url: str | None, prefix: str | None) -> None:
    """Close the circuit breaker NAME. Jobs that were waiting run first.

    \b
    batchq limits close webhooks deliver:example.org:443
    """
    with open_app(url, prefix) as app:
        note_unknown_queue(app, queue)
        app.close_circuit(gate, queue)
    write(f"{queue}  {gate}  closed\n")


def _renamed(command: click.Command, name: str) -> click.Command:
    other = copy(command)
    other.name = name
    return other


gates, trip, mend = _renamed(limits, "gates"), _renamed(open_circuit, "trip"), _renamed(close_circuit, "mend")
