"""The part of a job's page that shows its durable steps and signals."""

from functools import partial

from batchq.admin.timeline import Timeline, describe_cancellation
from batchq.core.formats.states import State
from batchq.core.formats.steps import child_of
from batchq.core.reporting.masking import mask_text
from batchq.dashboard.context import PAGE_SIZE, Context, Values
from batchq.features.steps.queries import renamed_wait_hint, view_steps
from batchq.job import Job


def steps_of(context: Context, job: Job) -> Values:
    """Describe one page of the steps of a job that has not been redacted. By default, it has the last ones."""
    key = ("steps", job.queue, job.id, job.state, job.attempts)
    view = context.cached(key, partial(view_steps, context.raw_store, job))
    timeline, saved, total = Timeline(job, context.redactor.step), view.saved, len(view.saved.steps)
    # The JSON form lists the saved steps, of which an `invoke` has two. The page lists the calls.
    start, start_of_calls = _page_start(context, total), _page_start(context, len(view.calls))
    rows = [timeline.step(*pair) for pair in enumerate(saved.steps[start:][:PAGE_SIZE], start + 1)]
    failed = timeline.failed_step(saved.steps) if start + PAGE_SIZE >= total else None
    signals = map(timeline.signal, saved.signals[:PAGE_SIZE])
    awaited = job.waits_for or ()
    return {
        "steps": [row._replace(name=mask_text(row.name)) for row in rows],
        "step_count": total,
        "failed_step": failed and failed._replace(name=mask_text(failed.name)),
        "signals": [row._replace(name=mask_text(row.name)) for row in signals],
        "signal_count": len(saved.signals),
        "steps_damaged": saved.is_damaged,
        "_calls": timeline.rows(context.raw_store, view, start_of_calls, start_of_calls + PAGE_SIZE),
        "_awaited": [name for name in awaited if not child_of(name)],
        "_call_count": len(view.calls),
        "_cancellation": describe_cancellation(job, view),
        "_signal_hint": renamed_wait_hint(job, saved.steps),
        "_page_size": PAGE_SIZE,
        "_sleeps": any(step.key.kind == "sleep" and step.state == "waiting" for step in saved.steps),
        # Where the bar of a wait that has not ended stops.
        "_open_end_ms": job.since_ms if job.state is State.DEAD else context.now_ms,
    }


def _page_start(context: Context, total: int) -> int:
    last_page = max(1, total - PAGE_SIZE + 1)
    return min(context.number("step", last_page, low=1), last_page) - 1
