"""Keeps a `celery beat` that runs beside a pool from sending the entries that the pool runs."""

from contextlib import suppress
from typing import Any

from celery.beat import ScheduleEntry, Scheduler

from batchq.app import App
from batchq.celery.beat import Beat
from batchq.celery.messages import handler_name, schedule_name
from batchq.celery.sender import Sender
from batchq.celery.settings import BEAT_OPTION
from batchq.errors import StoreError


def leave_entries_to_pool(scheduler: Scheduler, app: App) -> None:
    """Make Celery's own scheduler skip them. Another one may send something else for an entry of the same name."""
    if type(scheduler).__module__ != "celery.beat":
        _refuse_if_pool_runs_entries(scheduler, app)
        return
    if not scheduler.app.conf.broker_transport_options.get(BEAT_OPTION, True):
        return
    send = scheduler.apply_entry
    in_pool: dict[str, bool] = {}

    def apply_entry(entry: ScheduleEntry, producer: Any = None) -> None:
        # During an outage, the last answer counts.
        with suppress(StoreError):
            in_pool[entry.name] = _is_in_pool(app, entry)
        if in_pool.get(entry.name):
            scheduler.logger.info("Scheduler: Skipping %s, because batchq's pool runs it", entry.name)
        else:
            send(entry, producer)

    scheduler.apply_entry = apply_entry


def _refuse_if_pool_runs_entries(scheduler: Scheduler, app: App) -> None:
    """Decide from the configuration, because a pool may start later."""
    if Beat(Sender(scheduler.app, app)).would_run_entries():
        # Celery only logs any other exception of a signal's receiver.
        raise SystemExit(
            f"batchq's pools run the entries of beat_schedule, so {type(scheduler).__name__} would run them a second "
            f'time. To leave them to this scheduler, set "{BEAT_OPTION}" to False in broker_transport_options, and '
            "reload the pools."
        )


def _is_in_pool(app: App, entry: ScheduleEntry) -> bool:
    found = app.get_schedule(schedule_name(entry.name))
    if found is None or found.job != handler_name(entry.task):
        return False
    # A pool that has been stopped makes up for the last tick when it starts again.
    return found.state != "inactive" or not app.store.masters()
