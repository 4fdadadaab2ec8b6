"""`batchq schedules`: list, show, pause, resume, run and delete schedules."""

import shlex
from collections.abc import Sequence
from itertools import islice

import click

from batchq.cli.exits import flush, say
from batchq.cli.output import Column, OutputTable, clean, json_line, span, write
from batchq.cli.params import open_app, takes_json, takes_limit, takes_queue, takes_store
from batchq.core.storage.store import Store
from batchq.features.schedules.queries import (
    ScheduleInfo,
    UnknownSchedule,
    delete_schedule,
    get_schedules,
    list_schedules,
    list_stored,
    pause_schedule,
    resume_schedule,
    run_schedule,
)

_ACTIONS = {
    "show": lambda *_: None,
    "pause": pause_schedule,
    "resume": resume_schedule,
    "run": run_schedule,
    "delete": delete_schedule,
}
_CHOICES = ["list", *_ACTIONS]
_SYMBOLS = {"completed": "+", "dead": "x", "retried": "r", "cancelled": "c"}


@click.command("schedules")
@click.argument("action", type=click.Choice(_CHOICES), required=False, metavar=f"[{'|'.join(_CHOICES)}]")
@click.argument("name", required=False, metavar="[NAME]")
@takes_queue
@takes_limit(100, "Maximum number of stored schedules to list; 0 for all.")
@click.option("--after", default="", metavar="NAME", help="List only the stored schedules that follow this name.")
@takes_json
@takes_store
def schedules(
    action: str | None,
    name: str | None,
    queue: str | None,
    limit: int,
    after: str,
    as_json: bool,
    url: str | None,
    prefix: str | None,
) -> None:
    """List schedules with their last outcomes and next runs, or act on one.

    The schedules that apps declare come first, and then the stored ones, by name. `list` takes the start of a name.

    A schedule is inactive if no running master declares it, failing if its latest run failed, and overdue if a run has
    not started a minute after its time. RECENT shows the last runs, newest first: + completed, x dead, r to be retried,
    c cancelled. With --json, each line is one schedule.

    `show` lists the last runs. `run` enqueues an extra run and prints its job id. `delete` deletes a stored schedule,
    or forgets one that has been removed from the app.

    \b
    batchq schedules
    batchq schedules list digest:
    batchq schedules show report
    batchq schedules pause report
    """
    if action in _ACTIONS and name is None:
        raise click.UsageError(f"Missing schedule name. Use `batchq schedules {action} NAME`.")
    job_id, has_more = None, False
    with open_app(url, prefix, only_look=True) as app:
        if action in _ACTIONS and name is not None:
            job_id = _ACTIONS[action](app.store, name, queue)
            found = get_schedules(app.store, name, queue)
            if action == "show" and not found:
                raise UnknownSchedule(name)
        else:
            found, has_more = _page(app.store, name or "", queue, after, limit)
        now_ms = app.store.now_ms()
    if as_json:
        for one in found:
            json_line(one.as_dict(), indent=False)
    elif job_id is not None:
        write(f"{job_id}\n")
    elif found:
        _table(found, now_ms)
        if action == "show":
            _runs(found, now_ms)
    flush()
    _say_notes(found, has_more=has_more)
    if not found and action not in _ACTIONS:
        say("batchq: no schedules. A declared one appears once a master has loaded it.")


def _page(store: Store, start: str, queue: str | None, after: str, limit: int) -> tuple[list[ScheduleInfo], bool]:
    """Return a page of the list, and whether another follows. The first page has all declared schedules."""
    found = []
    if not after:
        found = [one for one in list_schedules(store, queue) if one.name.startswith(start)]
    stored = list_stored(store, start, queue, after)
    found += islice(stored, limit or None)
    return found, next(stored, None) is not None


def _say_notes(found: Sequence[ScheduleInfo], *, has_more: bool) -> None:
    for one in found:
        if one.error:
            say(clean(f"batchq: schedule {one.name!r} cannot run: {one.error}"))
    if has_more:
        say(clean(f"batchq: there are more; continue with --after={shlex.quote(found[-1].name)}"))


def _timing(one: ScheduleInfo) -> str:
    offset = f" +{span(one.offset_ms)}" if one.offset_ms else ""
    if one.every_ms:
        return f"every {span(one.every_ms, tenths=bool(one.every_ms % 1000))}{offset}"
    return f"{one.cron} {one.timezone}{offset}" if one.cron else "-"


def _relative(ms: int | None, now_ms: int) -> str:
    if ms is None:
        return "-"
    if ms > now_ms:
        return f"in {span(ms - now_ms)}"
    return f"{span(now_ms - ms)} ago"


def _duration(ms: int | None) -> str:
    return "-" if ms is None else span(ms, tenths=True)


def _state(one: ScheduleInfo) -> str:
    is_also_paused = one.paused and one.state != "paused"
    return ",".join([one.state, *(["paused"] if is_also_paused else []), *one.marks])


def _table(found: Sequence[ScheduleInfo], now_ms: int) -> None:
    OutputTable(
        *(Column("NAME"), Column("QUEUE", optional=4), Column("WHEN", optional=5), Column("STATE", fixed=True)),
        *(Column("LAST", fixed=True, optional=6), Column("RECENT", fixed=True), Column("TOOK", fixed=True, optional=3)),
        *(Column("SUCCESS", fixed=True), Column("NEXT", fixed=True)),
        *(Column("RUNS", right=True, optional=1), Column("SKIPPED", right=True, optional=2)),
    ).page(
        (
            *(one.name, one.queue, _timing(one), _state(one)),
            "not started" if one.last_state == "pending" else _relative(one.last_ms, now_ms),
            "".join(_SYMBOLS.get(run.outcome, "?") for run in one.outcomes[:5]) or "-",
            *(_duration(one.last_duration_ms), _relative(one.last_success_ms, now_ms), _relative(one.due_ms, now_ms)),
            *(str(one.runs), str(one.missed + one.overlapped)),
        )
        for one in found
    )


def _runs(found: Sequence[ScheduleInfo], now_ms: int) -> None:
    write("\n")
    OutputTable(*(Column(title, fixed=True) for title in ("JOB", "OUTCOME", "ENDED", "TOOK"))).page(
        (run.job_id, run.outcome, _relative(run.ended_ms, now_ms), _duration(run.duration_ms))
        for one in found
        for run in one.outcomes
    )
