"""`batchq requeue` and `batchq cancel`. They print a result for each id, or totals for a filter."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import click

from batchq.app import App
from batchq.cli.enqueue import read_arguments
from batchq.cli.exits import Failed, flush, say
from batchq.cli.filters import JobFilterOptions, takes_filter
from batchq.cli.output import clean, json_line, write
from batchq.cli.params import open_app, takes_json, takes_store, takes_yes
from batchq.client.changes import Action
from batchq.client.jobs import Requeued
from batchq.core.states import ResultCode

#: The message for each result code. It is printed with the id: successes on stdout, and refusals on stderr.
_DONE = {
    ResultCode.OK: "requeued",
    ResultCode.CANCELLED: "cancelled",
    ResultCode.MARKED: "marked: the job is running and will be stopped within the grace period",
}
_REFUSED = {
    ResultCode.REFUSED: "not requeued: only dead jobs and retained completed jobs can be requeued",
    ResultCode.DUPLICATE: "not requeued: job {holder} holds its unique key",
    ResultCode.SUPERSEDED: "not requeued: a newer call of this debounced job has run",
    ResultCode.FINISHED: "not cancelled: it has already finished",
    ResultCode.UNKNOWN: "no such job",
}


class JobAction(NamedTuple):
    """An action on jobs: the states it applies to, the labels of its results, and the function that performs it."""

    verb: Action
    states: Sequence[str]
    labels: dict[ResultCode, str]
    perform: Callable[[App, Sequence[str], str | None], list[ResultCode]]
    #: See `open_app`.
    handlers: bool | None = None


_REQUEUE = JobAction(
    "requeue", ("dead",), {ResultCode.OK: "requeued"}, lambda app, ids, queue: app.requeue(list(ids), queue=queue)
)
_CANCEL = JobAction(
    "cancel",
    ("pending", "delayed", "active"),
    {ResultCode.CANCELLED: "cancelled", ResultCode.MARKED: "marked"},
    lambda app, ids, queue: app.cancel(list(ids), queue=queue),
)


@click.command("requeue")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "everything", is_flag=True, help="Requeue all dead jobs.")
@click.option("--args", "args_text", metavar="JSON", help="New positional arguments: a JSON list, or - for stdin.")
@click.option("--kwargs", "kwargs_text", metavar="JSON", help="New keyword arguments: a JSON object, or - for stdin.")
@click.option("--no-check", is_flag=True, help="Do not check the new arguments against the app.")
@takes_filter
@takes_yes
@takes_json
@takes_store
def requeue(
    ids: tuple[str, ...],
    everything: bool,
    args_text: str | None,
    kwargs_text: str | None,
    no_check: bool,
    chosen: JobFilterOptions,
    yes: bool,
    as_json: bool,
    url: str | None,
    prefix: str | None,
) -> None:
    """Requeue dead jobs by id or filter. They go to the back of their queue with a fresh set of attempts.

    Retained completed jobs can also be requeued by id. Exits with 1 if any id was not requeued. On a terminal, it asks
    for confirmation if a filter matches more than one job. --args and --kwargs each replace all such arguments of one
    job, which keeps its id, its errors, and its place in a batch or workflow.

    \b
    batchq requeue 01h2x...
    batchq requeue 01h2x... --kwargs '{"to": "ada@example.org"}'
    batchq requeue --job deliver --error timeout --since 1h
    batchq requeue --group 3f2a91bc --yes
    """

    def edit(app: App, ids: Sequence[str], queue: str | None) -> list[ResultCode]:
        args, kwargs = read_arguments(args_text, kwargs_text, app.settings.max_payload_bytes)
        return app.requeue(list(ids), queue=queue, args=args, kwargs=kwargs)

    is_edit = args_text is not None or kwargs_text is not None
    if is_edit and len(ids) != 1:
        raise click.UsageError("--args and --kwargs need exactly one ID")
    action = _REQUEUE._replace(perform=edit, handlers=not no_check) if is_edit else _REQUEUE
    _run(action, ids, everything, None, chosen, yes=yes, as_json=as_json, url=url, prefix=prefix)


@click.command("cancel")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "everything", is_flag=True, help="Cancel all waiting and running jobs.")
@click.option("-s", "--state", type=click.Choice(_CANCEL.states), help="Only jobs in this state.")
@takes_filter
@takes_yes
@takes_json
@takes_store
def cancel(
    ids: tuple[str, ...],
    everything: bool,
    state: str | None,
    chosen: JobFilterOptions,
    yes: bool,
    as_json: bool,
    url: str | None,
    prefix: str | None,
) -> None:
    """Cancel jobs by id or filter. Waiting jobs are removed, and running handlers receive JobCancelled.

    Exits with 1 if any id is unknown or has already finished. On a terminal, it asks for confirmation if a filter
    matches more than one job.

    \b
    batchq cancel 01h2x...
    batchq cancel --state pending --job resize --queue images
    """
    _run(_CANCEL, ids, everything, state, chosen, yes=yes, as_json=as_json, url=url, prefix=prefix)


def _run(
    action: JobAction,
    ids: Sequence[str],
    everything: bool,
    state: str | None,
    chosen: JobFilterOptions,
    *,
    yes: bool,
    as_json: bool,
    url: str | None,
    prefix: str | None,
) -> None:
    """Apply the action by id or by filter. Applying it to all jobs requires an explicit --all."""
    filtered = bool(chosen.what) or state is not None or (chosen.queue is not None and not ids)
    if not ids and not everything and not filtered:
        raise click.UsageError("give an ID, a filter (--job, --error ...), or --all")
    if ids and (everything or filtered):
        raise click.UsageError("IDs cannot be combined with --all or with filters other than --queue")
    with open_app(url, prefix, handlers=action.handlers if ids else chosen.handlers) as app:
        chosen.note_unknown(app)
        if ids:
            _print_results(ids, *_apply_to_ids(ids, lambda known: action.perform(app, known, chosen.queue)), as_json)
        else:
            _apply_to_matches(app, action, [state] if state else action.states, chosen, yes=yes, as_json=as_json)


def _apply_to_matches(
    app: App, action: JobAction, states: Sequence[str], chosen: JobFilterOptions, *, yes: bool, as_json: bool
) -> None:
    codes, notes = chosen.apply(app, action.verb, states, yes=yes)
    done = {label: codes[code] for code, label in action.labels.items()}
    if codes[ResultCode.DUPLICATE]:
        done["duplicates"] = codes[ResultCode.DUPLICATE]
    if codes[ResultCode.SUPERSEDED]:
        done["superseded"] = codes[ResultCode.SUPERSEDED]
    gone = codes.total() - sum(done.values())
    if as_json:
        json_line(done | {"gone": gone} | notes)
        return
    parts = [f"{what} {number}" for i, (what, number) in enumerate(done.items()) if number or i == 0]
    write(f"{', '.join(parts)}{f', {gone} had gone meanwhile' if gone else ''}\n")


def _apply_to_ids(
    ids: Sequence[str], perform: Callable[[list[str]], list[ResultCode]]
) -> tuple[dict[str, ResultCode], Mapping[str, str]]:
    """Return each id's result code, and the holders of duplicates. Invalid ids are not sent to the store."""
    codes = dict.fromkeys(ids, ResultCode.UNKNOWN)
    sendable = [job_id for job_id in codes if job_id and job_id.isprintable()]
    results = perform(sendable) if sendable else []
    codes.update(zip(sendable, results, strict=True))
    return codes, results.holders if isinstance(results, Requeued) else {}


def _print_results(ids: Sequence[str], codes: dict[str, ResultCode], holders: Mapping[str, str], as_json: bool) -> None:
    """Print the result for each id. Raises Failed if any was refused."""
    for job_id in dict.fromkeys(ids):
        code = codes[job_id]
        if as_json:
            holder = {"holder": holders[job_id]} if job_id in holders else {}
            json_line({"id": clean(job_id), "word": code, "done": code in _DONE, **holder}, indent=False)
        elif code in _DONE:
            write(f"{job_id}  {_DONE[code]}\n")
    flush()
    refused = [job_id for job_id in dict.fromkeys(ids) if codes[job_id] not in _DONE]
    for job_id in refused:
        why = _REFUSED.get(codes[job_id], codes[job_id]).format(holder=holders.get(job_id))
        say(f"batchq: error: job {clean(job_id):.200}: {why}")
    if refused:
        raise Failed
