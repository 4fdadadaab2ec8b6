"""The actions that do what `batchq resend` does: on a delivery's page, and in the row of an endpoint or host.

`batchq.webhooks` needs aiohttp, so each action imports it only after it has found a delivery handler in the app.
"""

from batchq.client import resending
from batchq.core.formats.states import State
from batchq.core.util.durations import DAY
from batchq.core.util.text import plural
from batchq.dashboard.context import Context
from batchq.dashboard.pages.limits import find_limiter, show_limiter
from batchq.dashboard.rendering import clean
from batchq.dashboard.results import ActionResult, ConfirmationPrompt
from batchq.errors import ConfigError
from batchq.job import Job

_NEEDS_APP = "To resend webhooks, start the dashboard with the app that calls webhooks.register."
_CLOSES = "Any open circuit of the endpoint or its host is closed."


def resend_delivery(context: Context) -> ActionResult | ConfirmationPrompt:
    job = _require_delivery(context)
    from batchq.webhooks import deliveries

    if "count" not in context.params:
        again = "The receiver has already accepted it. " if job.state is State.COMPLETED else ""
        return ConfirmationPrompt("Send this webhook now?", again + _CLOSES, {"count": 1})
    return _send(context, deliveries.with_earlier_events(context.raw_store, [job]))


def resend_dead(context: Context) -> ActionResult | ConfirmationPrompt:
    """Send the dead deliveries of a delivery's endpoint. An endpoint that refuses each event has no row of a limit."""
    job = _require_delivery(context)
    from batchq.webhooks import deliveries

    asked_ms = context.number("before", context.now_ms)
    jobs = [one for one in deliveries.dead_to_same_endpoint(context.raw_store, job) if one.since_ms <= asked_ms]
    if "count" in context.params or not jobs:
        return _send(context, jobs)
    detail = f"This endpoint has {plural(len(jobs), 'dead webhook')}. {_CLOSES} For a period, use batchq resend."
    return ConfirmationPrompt("Send these webhooks now?", detail, {"count": len(jobs), "before": asked_ms})


def resend_endpoint(context: Context) -> ActionResult | ConfirmationPrompt:
    """Send the deliveries that wait, and those that died in the day before the question."""
    limiter, registry = find_limiter(context), context.app.registry
    if limiter is None:
        return ActionResult("No webhook is waiting here any more, so nothing was resent.", changed=False)
    if not resending.delivery_handlers(registry, limiter.gate.name):
        raise ConfigError(_NEEDS_APP)
    from batchq.webhooks import deliveries

    asked_ms = context.number("before", context.now_ms)
    found = deliveries.select_under_circuit(
        context.raw_store, registry, limiter.queue, limiter.gate.name, asked_ms - DAY
    )
    jobs = [job for job in found if job.state is State.DELAYED or job.since_ms <= asked_ms]
    if "count" in context.params or not jobs:
        return _send(context, jobs)
    dead = sum(job.state is State.DEAD for job in jobs)
    name = show_limiter(context, limiter).gate.name
    detail = (
        f"This sends the webhooks of {name} that wait for a retry or a circuit, and the {dead:,} that died in the last "
        f"24 hours. {_CLOSES} For another period, use batchq resend."
    )
    return ConfirmationPrompt("Send these webhooks now?", clean(detail), {"count": len(jobs), "before": asked_ms})


def _require_delivery(context: Context) -> Job:
    job = context.raw_store.get(context.queue, context.required("id"))
    if job is None:
        raise ConfigError("This delivery is no longer in the store.")
    if job.job not in context.app.registry.deliveries:
        raise ConfigError(_NEEDS_APP)
    return job


def _send(context: Context, jobs: list[Job]) -> ActionResult:
    if count := resending.resend(context.raw_store, context.queue, jobs, closing=context.app.registry):
        return ActionResult(f"Sending {plural(count, 'webhook')} now.")
    return ActionResult("There is nothing to resend.", changed=False)
