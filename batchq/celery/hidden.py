"""Finds out whether a call has hidden its arguments with `argsrepr` or `kwargsrepr`.

Every message has both headers. They hide something if they are not what Celery would derive from the arguments.
"""

import json
from collections.abc import Mapping
from typing import Any

from celery import Celery
from celery.app.defaults import DEFAULTS
from celery.utils.saferepr import saferepr
from kombu.utils import json as kombu_json

from batchq.celery.messages import METADATA_KEY, Record, printable
from batchq.context import current_metadata
from batchq.core.reporting.masking import HIDDEN_KEY

#: JSON turns tuples into lists and keys into strings, so these characters are not compared.
_PUNCTUATION = str.maketrans("", "", "()[],'\"\\ ")


def hidden_entry(celery: Celery, message: Mapping[str, Any], record: Record) -> dict[str, Any] | None:
    """Return the job's metadata entry for HIDDEN_KEY, or None if the whole job may be shown."""
    headers = message["headers"]
    if headers.get("retries") and (task := celery.current_task) and task.request.id == headers["id"]:
        # Celery does not pass the two headers on to a retry.
        entry: dict[str, Any] | None = current_metadata().get(HIDDEN_KEY)
        if entry is not None:
            return entry
    if "body" in record or _hides(celery, message, record):
        shown = {name: printable(headers.get(f"{name}repr")) for name in ("args", "kwargs")}
        return {"shown": shown, "metadata": [METADATA_KEY]}
    return None


def _hides(celery: Celery, message: Mapping[str, Any], record: Record) -> bool:
    headers, amqp = message["headers"], celery.amqp
    return (
        # The body also has the signatures of later steps, with their options.
        'argsrepr"' in message["body"]
        or not _describes(celery, headers.get("argsrepr"), tuple(record["args"]), amqp.argsrepr_maxsize)
        or not _describes(celery, headers.get("kwargsrepr"), record["kwargs"], amqp.kwargsrepr_maxsize)
    )


def _describes(celery: Celery, text: object, value: object, max_length: int) -> bool:
    if text is None:
        return True
    # `repr` is much faster than `saferepr`, but rarely matches a text with an ellipsis.
    is_shortened = "..." in str(text)
    if not is_shortened and text == repr(value):
        return True
    # Celery ignores this setting before 5.7.
    levels = celery.conf.task_repr_maxlevels if "task_repr_maxlevels" in DEFAULTS else 3
    if text == saferepr(value, max_length, levels) or text == repr(value):
        return True
    try:
        # This restores values such as dates, which the job has as JSON objects.
        expected: str = saferepr(kombu_json.loads(json.dumps(value)), max_length, levels)
    except Exception:  # noqa: BLE001 - an application can register its own decoders
        return False
    return str(text).translate(_PUNCTUATION) == expected.translate(_PUNCTUATION)
