"""The pages about the past: runs, and each handler's figures over time."""

from collections.abc import Callable
from functools import partial

from batchq.core.reporting.masking import mask_text
from batchq.core.reporting.run import OUTCOMES
from batchq.dashboard.context import PAGE_SIZE, Context, Values
from batchq.dashboard.redaction import job_of
from batchq.dashboard.suggestions import suggestions
from batchq.features.history.handlers import HandlerSummary, summaries
from batchq.features.history.queries import RunFilter

#: How far the list of runs can be paged.
MAX_SKIP = 5000
RUN_FILTERS = ("search", "argument", "job", "outcome", "queue", "job_group", "since", "until")
PERIODS = {"1h": 3_600_000, "24h": 86_400_000, "7d": 7 * 86_400_000}
ORDERS: dict[str, Callable[[HandlerSummary], float | None]] = {
    "cpu": lambda one: one.total.cpu_ms,
    "runs": lambda one: one.total.count,
    "failures": lambda one: one.total.failures,
    "p95": lambda one: one.total.p95_ms,
    "change": lambda one: one.p95_change,
}


def runs(context: Context) -> Values:
    params, skip = context.params, context.number("skip", high=MAX_SKIP)
    wanted = RunFilter(
        search=mask_text(params.get("search", "")),
        handler=params.get("job"),
        outcome=params.get("outcome"),
        queue=params.get("queue"),
        group=params.get("job_group"),
        since_ms=context.time_ms("since"),
        # `before` keeps new runs from shifting the later pages.
        until_ms=context.number("before") or context.time_ms("until", is_end=True),
        argument=params.get("argument"),
        registry=context.app.registry,
        exact_first=True,
    )
    key = "runs", context.shows_removals, *params.items()
    found = context.cached(key, partial(context.runs, wanted, skip + PAGE_SIZE + 1), max_age_s=10)
    values = context.paged(found)
    if values["next_page"]:
        values["next_page"]["before"] = found[0].ended_ms + 1
        if wanted.search:
            # Partial matches may be newer than all exact ones.
            values["next_page"]["before"] = wanted.until_ms or max(context.now_ms, *(run.ended_ms for run in found)) + 1
        if skip >= MAX_SKIP:
            values["next_page"] = {"skip": 0, "before": found[-1].ended_ms + 1}
    return values | {
        "filters": {name: params[name] for name in RUN_FILTERS if name in params},
        "gaps": found.gaps,
        "unexamined": found.unexamined,
        "_suggestions": suggestions(context, map(job_of, found)),
        "_outcomes": ("failed", *OUTCOMES),
        "_queues": context.store.queues(),
    }


def handlers(context: Context) -> Values:
    period, order = context.choice("range", PERIODS, "1h"), context.choice("order", ORDERS, "cpu")
    read = partial(summaries, context.store, list(context.each_queue(context.store.stats)), PERIODS[period])
    report = context.cached(("handlers", period, *context.shown_queues), read, max_age_s=10)
    found = [one for one in report.handlers if context.params.get("job") in (None, one.handler)]
    return context.paged(sorted(found, key=lambda one: -(ORDERS[order](one) or 0))) | {
        "series": {"start_ms": report.start_ms, "step_ms": report.step_ms},
        "deployments": report.deployments,
        "period": period,
        "order": order,
        "_periods": PERIODS,
    }
