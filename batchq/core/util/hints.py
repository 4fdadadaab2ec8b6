"""Remedies for common mistakes, mostly names that users know from other job queues."""

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast

from batchq.host import POOL_PLACE

#: Follows advice to change a handler, because running workers keep their code.
THEN_RELOAD = f"After changing the handler, run `batchq reload`{POOL_PLACE} if a pool is running."
LONG_JOBS_AT_STOP = (
    "To let long jobs finish, raise shutdown_timeout, or deploy with `batchq reload`, which waits for them."
)
SHORTENED_RUNS = "The history shortens long arguments, so those were not searched whole."
#: Follows the report that the store does not have a job.
MAY_STILL_RUN = "The job may still run, if it waits for a commit, in an outbox or in a fallback spool."
#: If the app's own module imported the handlers, the imports would be circular.
IMPORT_HANDLERS = (
    'start the pool from a separate module that imports the app and its handlers; see "Handlers in several modules" '
    "in the manual"
)
_ENQUEUE = "Use {name}.enqueue(...)."
_OPTIONS = "Use {name}.enqueue(...), or {name}.options(delay=..., queue=...).enqueue(...)."
_STEP = "Add the call to a workflow: `with app.workflow() as flow: flow.add({name}, ...)`."
_OTHER_OPTION = (
    'Some options apply only to @app.job, and some only to handler.options(). See "Job options" in the manual.'
)
_REPEAT = "To pass the same value with every item, add the iterable itertools.repeat(value)."
HANDLER_ATTRIBUTES = {
    **dict.fromkeys(("delay", "send", "defer", "kiq"), _ENQUEUE),
    **dict.fromkeys(("apply_async", "send_with_options", "using"), _OPTIONS),
    **dict.fromkeys(("s", "si", "signature", "subtask"), _STEP),
    **dict.fromkeys(("apply", "run"), "Call {name}(...) to run it in this process."),
    "starmap": "Use {name}.map({name}.bind(*args) for args in ...).",
    "chunks": "Use {name}.enqueue_many(...).",
    "delay_on_commit": "Use {name}.enqueue_on_commit(...).",
    "schedule": "Use {name}.enqueue_in(seconds, ...) or app.schedule({name}, cron=...).",
    "retry": "Raise batchq.Retry(after=seconds) in the handler.",
    "request": "Use batchq.current_job().",
}
APP_ATTRIBUTES = {
    **dict.fromkeys(("task", "actor"), "Use @app.job."),
    **dict.fromkeys(("conf", "config_from_object"), "Use app.configure(url=...), and app.settings to read them."),
    **dict.fromkeys(("add_periodic_task", "periodic_task"), "Use app.schedule(handler, cron=...) or every=seconds."),
    "send_task": "Use app.enqueue(name, args).",
    "AsyncResult": "Use app.ref(job_id).",
    "autodiscover_tasks": f"Remove it, and {IMPORT_HANDLERS}.",
    "control": "Use app.cancel(job_id), app.pause(queue) or app.stats().",
}
REF_ATTRIBUTES = {
    **dict.fromkeys(("wait", "get_result", "return_value"), "Use ref.result(timeout)."),
    **dict.fromkeys(("state", "ready", "successful", "failed"), "Use ref.status()."),
    **dict.fromkeys(("revoke", "cancel"), "Use app.cancel(ref.id)."),
    "task_id": "Use ref.id.",
}
KEYWORDS = {
    **dict.fromkeys(
        ("max_retries", "retries", "retry"),
        'Use max_attempts, which includes the first attempt and can be "unlimited".',
    ),
    **dict.fromkeys(("time_limit", "soft_time_limit", "job_timeout"), "Use timeout, in seconds."),
    **dict.fromkeys(("default_retry_delay", "retry_delay"), "Use backoff=fixed(seconds)."),
    **dict.fromkeys(
        ("retry_backoff", "retry_backoff_max", "retry_jitter"), "Use backoff=exponential(seconds, cap=seconds)."
    ),
    **dict.fromkeys(("dont_autoretry_for", "throws"), "Use dead_on."),
    **dict.fromkeys(("queue_name", "routing_key"), "Use queue."),
    **dict.fromkeys(("link", "link_error"), "Use a workflow, or @app.on_dead for failures."),
    **dict.fromkeys(("base", "headers"), "Use a batchq.Middleware."),
    "bind": "Remove it and the `self` parameter, and call batchq.current_job() in the handler.",
    "chunksize": "Remove it. A map sends its jobs in chunks. For very short jobs, pass a list of values as each item.",
    **dict.fromkeys(
        ("n_jobs", "max_workers", "num_workers", "workers"), "Pass processes to batchq.map, or to a handler's pool."
    ),
    **dict.fromkeys(("every", "cron"), "Use app.schedule(handler, every=...) or app.schedule(handler, cron=...)."),
    "limit_key": "Use key.",
    "on_failure": "Use @app.on_dead.",
    "autoretry_for": "Use retry_on.",
    "rate_limit": 'Use rate="100/s".',
    "ignore_result": "Remove it. Results are kept only with result=True.",
    "acks_late": "Remove it. Jobs are always acknowledged after they run.",
    "countdown": "Use handler.options(delay=seconds).enqueue(...).",
    "eta": "Use handler.options(at=datetime).enqueue(...).",
    "task_id": "Use handler.options(job_id=...).enqueue(...).",
}
SETTINGS = {
    **dict.fromkeys(("broker", "broker_url", "connection"), "use url"),
    **dict.fromkeys(("backend", "result_backend"), "remove it; results are kept in the store that url names"),
    "include": f"remove it, and {IMPORT_HANDLERS}",
    "max_retries": "use max_attempts, which includes the first attempt",
    "defaults": 'remove it; if it is below "0.17", first follow "Action needed" for 0.19.0 in the changelog',
}
_OR_PATH = "or save large data to a file and send its path"
_DATA_TYPES = {
    **dict.fromkeys(
        ("numpy.ndarray", "pandas.Series", "pandas.Index", "pandas.ExtensionArray"), f"send value.tolist(), {_OR_PATH}"
    ),
    **dict.fromkeys(("pandas.NAType", "pandas.NaTType", "numpy.MaskedConstant"), "send None"),
    "pandas.DataFrame": f'send value.to_dict("records"), {_OR_PATH}',
    "pandas.Timestamp": "send value.isoformat(), or value.to_pydatetime() for a parameter of type datetime",
    "numpy.datetime64": "send str(value)",
    "numpy.timedelta64": 'send its seconds, value / numpy.timedelta64(1, "s")',
    "numpy.complexfloating": "send [value.real, value.imag]",
    "numpy.longdouble": "send str(value), or float(value) to round it",
    "numpy.bytes_": "send value.decode() or base64 text",
    "django.Promise": "send str(value) for lazy text, such as a translation",
    "stripe.StripeObject": "send value.to_dict() for a parameter of type dict",
}


def missing_attribute(owner: object, attribute: str, hints: Mapping[str, str], name: str = "") -> Any:
    """Raise the AttributeError for `__getattr__`, with a remedy if there is one."""
    if attribute not in hints:
        # Repeating the lookup raises the original error, which may come from inside a property.
        return object.__getattribute__(owner, attribute)
    message = f"{type(owner).__name__!r} object has no attribute {attribute!r}. {hints[attribute].format(name=name)}"
    # Without an object, Python adds no suggestion of its own.
    raise AttributeError(message, name=attribute, obj=None)


def explains_keywords[F: Callable[..., Any]](function: F) -> F:
    """Add the batchq equivalent or the closest name to the TypeError for an unknown keyword argument."""
    code = function.__code__
    known = frozenset(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    general_hint = _REPEAT if function.__name__ in ("map", "amap") else _OTHER_OPTION

    @functools.wraps(function)
    def checked(*args: Any, **kwargs: Any) -> Any:
        if not known.issuperset(kwargs):
            keyword = next(keyword for keyword in kwargs if keyword not in known)
            hint = KEYWORDS.get(keyword) or closest(keyword, known) or general_hint
            raise TypeError(f"{function.__qualname__}() got an unexpected keyword argument {keyword!r}. {hint}")
        return function(*args, **kwargs)

    return cast("F", checked)


def refuses_arguments[F: Callable[..., Any]](remedy: str) -> Callable[[F], F]:
    """Add a remedy to the TypeError of a method that takes no arguments."""

    def decorate(method: F) -> F:
        @functools.wraps(method)
        def checked(self: object, /, *args: Any, **kwargs: Any) -> Any:
            if args or kwargs:
                raise TypeError(f"{method.__qualname__}() takes no arguments. {remedy}")
            return method(self)

        return cast("F", checked)

    return decorate


def closest(keyword: str, known: Iterable[str]) -> str:
    """Return a sentence that suggests the most similar name, or "" if none is similar."""
    from difflib import get_close_matches

    if near := get_close_matches(keyword, sorted(known), n=1, cutoff=0.75):
        return f"Did you mean {near[0]!r}?"
    return ""


def misplaced_option(handler: str, keywords: Iterable[str]) -> str:
    """Return a hint if one of these keywords, which the handler does not accept, looks like an option of the call."""
    for keyword in keywords:
        option = {"countdown": "delay", "eta": "at", "task_id": "job_id"}.get(keyword, keyword)
        if option in ("delay", "at", "queue", "priority", "job_id", "timeout", "max_attempts", "expires", "unique"):
            return f". To set an option, use {handler}.options({option}=...).enqueue(...)."
    return ""


def form_remedy(kind: type) -> str:
    """Say how to send a mapping with several values for each key: that of Werkzeug, Django or another library."""
    for method in ("to_dict", "dict"):
        if hasattr(kind, method):
            return f"send value.{method}()"
    return "send dict(value)"


def unsendable_hint(kind: type) -> str:
    """Return the remedy for a class that no annotation makes sendable, such as an ORM object or an array."""
    for base in kind.__mro__:
        if remedy := _DATA_TYPES.get(f"{base.__module__.partition('.')[0]}.{base.__name__}"):
            return f"{kind.__name__} is not a JSON type; {remedy}"
    if hasattr(kind, "getlist"):
        return f"{kind.__name__} is not a JSON type; {form_remedy(kind)}, which has one value for each key"
    if hasattr(kind, "_sa_class_manager") or (hasattr(kind, "_meta") and hasattr(kind, "pk")):
        return f"{kind.__name__} is a database object; pass its primary key, and load it in the handler"
    if any(base.__name__ in ("QuerySet", "Query") for base in kind.__mro__):
        return f"{kind.__name__} is a database query; pass a list of primary keys, and load the objects in the handler"
    return ""
