"""Turns a page's values into HTML or JSON. Also has the static files."""

import json
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime
from enum import Enum
from functools import cache
from importlib.resources import files
from typing import Any
from urllib.parse import urlencode
from zlib import crc32

from jinja2 import Environment, PackageLoader, StrictUndefined

from batchq.core.reporting.masking import MAX_PASSWORD, mask_passwords
from batchq.core.reporting.run import Run
from batchq.core.reporting.status import STATUSES, describe_status, is_celery_task, status_of
from batchq.core.storage.gates import describe_failures
from batchq.core.storage.overrides import format_rate
from batchq.core.util.hints import SHORTENED_RUNS
from batchq.core.util.json import orjson
from batchq.core.util.text import escape_controls, plural, span, utf8
from batchq.dashboard.charts import line_chart
from batchq.features.history.handlers import is_beyond_buckets
from batchq.host import POOL_PLACE
from batchq.job import Job, new_id

ASSETS = {"dashboard.css": "text/css", "dashboard.js": "text/javascript", "icon.svg": "image/svg+xml"}
#: The entries of the menu, and the pages that share each.
MENU = {
    "Overview": ("overview",),
    "Jobs": ("jobs", "backlog", "groups", "enqueue"),
    "Runs": ("runs",),
    "Failures": ("failures",),
    "Handlers": ("handlers",),
    "Schedules": ("schedules",),
    "Batches": ("batches",),
    "Imports": ("imports",),
    "Feeds": ("feeds",),
    "Workflows": ("workflows",),
    "Limits": ("limits", "backoff"),
    "Workers": ("workers",),
}
#: The number of characters shown of a job's arguments, result, metadata or checkpoint.
MAX_VALUE = 20_000


def clean(text: str) -> str:
    """Mask the passwords in URLs, and make control characters visible."""
    text = mask_passwords(text)
    return text if text.isprintable() else escape_controls(utf8(text))


def shorten(value: object, limit: int) -> str:
    """Cut text after masking it, because a password that is cut in half can no longer be recognized."""
    text, window = str(value), limit + 10 * MAX_PASSWORD
    if len(text) > window:
        return f"{clean(text[:window])[:-MAX_PASSWORD][:limit]}…"
    text = clean(text)
    return text if len(text) <= limit else f"{text[:limit]}…"


def _json(value: object, option: int = 0) -> str:
    try:
        return orjson.dumps(value, default=str, option=option | orjson.OPT_NON_STR_KEYS).decode()
    except TypeError:
        return "(This value cannot be displayed.)"


def _plain(value: Any) -> Any:
    """Convert a page's value to JSON types, and mask passwords as the templates do."""
    if isinstance(value, Enum):
        value = value.value
    elif hasattr(value, "as_dict"):
        value = value.as_dict()
    elif hasattr(value, "_asdict"):
        value = value._asdict()
    elif is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in fields(value) if field.repr}
    if isinstance(value, Mapping):
        return {str(_plain(key)): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set):
        return list(map(_plain, value))
    return mask_passwords(utf8(value)) if isinstance(value, str) else value


def to_json(values: Mapping[str, Any]) -> str:
    """Leave out the values whose names start with an underscore, which only the template needs."""
    # orjson refuses a job at the nesting limit once it is inside a page's values.
    return json.dumps(_plain({name: value for name, value in values.items() if name[0] != "_"}), default=str)


def pretty(value: object) -> str:
    text = _json(value, orjson.OPT_INDENT_2)
    return shorten(text, MAX_VALUE) + ("\nUse batchq show --json for the full value." if len(text) > MAX_VALUE else "")


def editable(value: object, indent: int | None = 2) -> str:
    """Return JSON that is not changed by being displayed, unless it has a password."""
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return text if clean(text) == text else json.dumps(value, indent=indent)


def compact(value: object) -> str:
    return shorten(_json(value), 120)


def arguments(job: Job | Run) -> str:
    keywords = (f"{name}={_json(value)}" for name, value in job.kwargs.items())
    return shorten(", ".join((*map(_json, job.args), *keywords)), 120)


def number(value: float | None) -> str:
    if value is None:
        return "\N{EN DASH}"
    return f"{value:,.0f}" if value >= 10 else f"{round(value, 3):.2g}"


def percentile(ms: float | None) -> str:
    return f"over {duration(ms)}" if is_beyond_buckets(ms) else duration(ms)


def duration(ms: float | None) -> str:
    if ms is None:
        return "\N{EN DASH}"
    if ms < 1000:
        return f"{number(round(max(0, ms), 2))}ms"
    if ms < 60_000:
        return f"{number(ms / 1000)}s"
    return span(ms, separator=" ")


def relative(at_ms: int, now_ms: int) -> str:
    if abs(at_ms - now_ms) < 1000:
        return "now"
    text = duration(abs(at_ms - now_ms) // 1000 * 1000)
    if 120_000 <= abs(at_ms - now_ms) < 3_600_000:
        text = text.split()[0]
    return f"in {text}" if at_ms > now_ms else f"{text} ago"


def timestamp(at_ms: int) -> str:
    return datetime.fromtimestamp(max(0, min(at_ms, 2**47)) // 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def url(path: str, /, **params: object) -> str:
    query = urlencode({name: value for name, value in params.items() if value}, errors="replace")
    return f"./{path}?{query}" if query else f"./{path}"


@cache
def asset(name: str) -> bytes:
    return (files("batchq.dashboard") / "static" / name).read_bytes()


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("batchq.dashboard"),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=lambda value: clean(value) if type(value) is str else value,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    for function in (
        shorten,
        pretty,
        compact,
        arguments,
        number,
        duration,
        percentile,
        relative,
        timestamp,
        plural,
        line_chart,
        status_of,
        describe_status,
        describe_failures,
        format_rate,
        is_celery_task,
    ):
        environment.filters[function.__name__] = function
    environment.globals.update(
        MENU=MENU,
        POOL_PLACE=POOL_PLACE,
        SHORTENED_RUNS=SHORTENED_RUNS,
        STATUSES=STATUSES,
        url=url,
        form_id=new_id,
        assets={name: url(f"static/{name}", v=crc32(asset(name))) for name in ASSETS},
    )
    return environment


def render(template: str, /, **values: Any) -> str:
    return _environment().get_template(f"{template}.html").render(values)
