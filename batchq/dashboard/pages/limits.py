"""The pages about limiters and retry policies."""

from functools import partial
from itertools import chain
from typing import NamedTuple

from starlette.exceptions import HTTPException

from batchq.admin import herd
from batchq.admin.overview import list_limiters, urgency
from batchq.backoff import exponential, fixed, full_jitter
from batchq.client.resending import delivery_handlers
from batchq.core.reporting.masking import mask_text
from batchq.core.storage.gates import GateState, Limiter
from batchq.dashboard import charts
from batchq.dashboard.context import PAGE_SIZE, Context, Values
from batchq.dashboard.redaction import HIDDEN
from batchq.dashboard.rendering import url

#: Parameter -> label, default, minimum and maximum.
SLIDERS = {
    "base": ("First delay (s)", 1, 1, 120),
    "cap": ("Longest delay (s)", 3600, 1, 3600),
    "jitter": ("Jitter (%)", 20, 0, 100),
    "attempts": ("Attempts", 7, 3, 25),
    "jobs": ("Failing jobs", 1000, 10, 2000),
}


class ShownLimiter(NamedTuple):
    queue: str
    gate: GateState
    #: The URL parameter that selects it. Empty if its key is hidden and no job waits for it.
    params: dict[str, str]


def show_limiter(context: Context, limiter: Limiter) -> ShownLimiter:
    """Return a limiter as the dashboard may show it.

    A limiter's key comes from its jobs' arguments, so it is hidden unless the hook leaves it in a waiting job.
    """
    (queue, gate), store = limiter, context.raw_store
    handler, _, key = gate.name.partition(":")
    if key and context.redactor.hook:
        ids = store.monitor().waiting(queue, gate.name, 1)
        if not any(context.redactor.reveals(job, key) for job in store.monitor().read(queue, ids)):
            # `limiter.key` is a digest, which would confirm a guess.
            return ShownLimiter(queue, _renamed(gate, f"{handler}:{HIDDEN}"), {"id": ids[0]} if ids else {})
    return ShownLimiter(queue, _renamed(gate, mask_text(gate.name)), {"key": limiter.key})


def _renamed(gate: GateState, name: str) -> GateState:
    return gate._replace(name=name).with_override(gate.override)


def find_limiter(context: Context) -> Limiter | None:
    """Find the limiter by its `key`, or by the `id` of a job that waits for it."""
    store, queue = context.store, context.queue
    if job_id := context.params.get("id"):
        name = store.monitor().limiters_of(queue, [job_id]).get(job_id)
        found = [one for one in list_limiters(store, queue) if one.gate.name == name]
    else:
        key = context.required("key")
        found = [one for one in list_limiters(store, queue) if one.key == key]
        found = [one for one in found if "key" in show_limiter(context, one).params]
    return found[0] if found else None


def require_limiter(context: Context) -> Limiter:
    if (limiter := find_limiter(context)) is None:
        raise HTTPException(404, "This limit is no longer in use, or the job no longer waits for it.")
    return limiter


def _table(context: Context, rows: list[ShownLimiter]) -> Values:
    return {"rows": rows, "_delivery_handlers": partial(delivery_handlers, context.app.registry)}


def limits(context: Context) -> Values:
    query = partial(context.each_queue, partial(list_limiters, context.store))
    values = context.paged(
        sorted(chain(*context.cached(("limits", *context.shown_queues), query).values()), key=urgency)
    )
    return values | _table(context, [show_limiter(context, one) for one in values["rows"]])


def limit(context: Context) -> Values:
    if (limiter := find_limiter(context)) is None:
        # The store forgets an idle limiter. With a redact hook, it may instead be hidden.
        return {"rows": [], "ids": [], "_is_idle": "id" not in context.params and context.redactor.hook is None}
    ids = context.store.monitor().waiting(limiter.queue, limiter.gate.name, PAGE_SIZE)
    shown = show_limiter(context, limiter)
    # An address with the key stays valid after the job has started.
    has_better_address = "id" in context.params and "key" in shown.params
    return _table(context, [shown]) | {
        "ids": ids,
        "_redirect": has_better_address and url("limit", queue=shown.queue, **shown.params),
    }


def backoff(context: Context) -> Values:
    values = {name: context.number(name, *slider[1:]) for name, slider in SLIDERS.items()}
    kind = context.choice("policy", ("exponential", "fixed", "full_jitter"), "exponential")
    base, cap, jitter = values["base"], values["cap"], values["jitter"] / 100
    if kind == "full_jitter":
        policy, code = full_jitter(exponential(base, cap=cap)), f"full_jitter(exponential({base}, cap={cap}))"
    else:
        policy = (fixed if kind == "fixed" else exponential)(base, cap=cap, jitter=jitter)
        code = f"{kind}({base}, cap={cap}, jitter={jitter:g})"
    steps = herd.curve(policy, values["attempts"])
    herds = [herd.herd(one, values["jobs"], values["attempts"]) for one in (herd.plain(policy), policy)]
    counts = [herd.histogram(times, steps[-1].at_high_ms, 150) for times in herds]
    top = charts.round_up(max(chain(*counts)))
    return {
        "_sliders": SLIDERS,
        "values": values,
        "kind": kind,
        "code": code,
        "steps": steps,
        "_curve": charts.band_chart(*zip(*((one.base_ms, one.low_ms, one.high_ms) for one in steps), strict=True)),
        "_herds": [charts.bar_chart(one, top) for one in counts],
        "peaks": [herd.peak(times) for times in herds],
    }
