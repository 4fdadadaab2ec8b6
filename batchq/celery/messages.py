"""Converts between Celery's task messages and jobs.

A JSON message becomes a job with the task's own arguments. The rest of the message is in the job's metadata. Any other
body is kept there unchanged, and the job's arguments are the text that Celery would log.
"""

import base64
import json
import re
import zlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from kombu import Message
from kombu.utils import json as kombu_json

from batchq.core.formats.payload import try_pack
from batchq.core.util.json import orjson

#: The entry of a job's metadata that holds the message.
METADATA_KEY = "celery"

#: A message as plain JSON values. It has "args" and "kwargs"; "envelope", with the headers and properties; and either
#: "embed", with the callbacks and the canvas, or "body".
Record = dict[str, Any]

_JSON = "application/json"
#: Entries with these values are not stored, which makes a job smaller.
_USUAL_HEADERS = {
    **dict.fromkeys(("shadow", "eta", "expires", "group", "group_index", "parent_id", "stamped_headers")),
    "lang": "py",
    "retries": 0,
    "replaced_task_nesting": 0,
    "timelimit": [None, None],
}
_USUAL_EMBED = dict.fromkeys(("callbacks", "errbacks", "chain", "chord"))


def handler_name(name: str) -> str:
    """Return the name of a task in batchq."""
    return _safe_name(name, r"[^\w.:/-]", 200)


def schedule_name(name: str) -> str:
    """Return the name of a periodic task in batchq."""
    return _safe_name(name, r"[^\w .:/-]", 200)


def queue_name(name: str) -> str:
    """Return the name of a Celery queue in batchq."""
    return _safe_name(name, r"[^A-Za-z0-9._-]", 64)


def _safe_name(name: str, forbidden: str, max_length: int) -> str:
    safe = re.sub(forbidden, "_", name)
    if safe[:1].isalnum() and len(safe) <= max_length:
        return safe
    return f"{zlib.crc32(name.encode()):08x}-{safe}"[:max_length]


def to_record(message: Mapping[str, Any]) -> Record:
    """Convert a message that kombu is publishing."""
    headers, body = message["headers"], message["body"]
    envelope: object = [_without(_USUAL_HEADERS, headers), message["properties"]]
    if try_pack(envelope) is None:
        envelope = kombu_json.dumps(envelope)
    if message["content-type"] == _JSON and (parts := _parse_body(body)) is not None:
        return {"args": parts[0], "kwargs": parts[1], "embed": _without(_USUAL_EMBED, parts[2]), "envelope": envelope}
    data = base64.b64encode(body.encode() if isinstance(body, str) else body).decode()
    return {
        "args": [],
        "kwargs": {name: printable(headers.get(f"{name}repr")) for name in ("args", "kwargs")},
        "body": [data, message["content-type"], message["content-encoding"]],
        "envelope": envelope,
    }


def _without(usual: Mapping[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if key not in usual or usual[key] != value}


def printable(value: object) -> str:
    return str(value).encode(errors="backslashreplace").decode()


def _parse_body(body: str | bytes) -> list[Any] | None:
    """Return [args, kwargs, embed], unless the exact body could not be rebuilt from a job."""
    try:
        parts = orjson.loads(body)
        # This checks the depth. The extra lists leave room for the levels that a job adds around these values.
        orjson.dumps([[[parts]]])
    except ValueError, TypeError:
        return None
    if type(parts) is not list or list(map(type, parts)) != [list, dict, dict]:
        return None
    return parts if json.dumps(parts, check_circular=False) == body else None


def record_of(args: Sequence[Any], kwargs: Mapping[str, Any], metadata: Mapping[str, Any]) -> Record:
    """Return a job's record. It has no envelope if Celery did not send the job."""
    return {"args": list(args), "kwargs": kwargs, **metadata.get(METADATA_KEY, {})}


def envelope_of(record: Record) -> list[dict[str, Any]]:
    """Return the headers and the properties."""
    envelope = record["envelope"]
    headers, properties = kombu_json.loads(envelope) if isinstance(envelope, str) else envelope
    # A task may change its request, so the list must be new.
    return [_USUAL_HEADERS | {"timelimit": [None, None]} | headers, properties]


def to_message(record: Record, accept: Collection[str] | None, *, redelivered: bool = False) -> Message:
    """Rebuild the message. Its body is decoded on first use, and only if `accept` has its content type."""
    headers, properties = envelope_of(record)
    body: str | bytes
    if "body" in record:
        data, content_type, encoding = record["body"]
        body = base64.b64decode(data)
    else:
        body = json.dumps([record["args"], record["kwargs"], _USUAL_EMBED | record["embed"]])
        content_type, encoding = _JSON, "utf-8"
    return Message(
        body,
        content_type=content_type,
        content_encoding=encoding,
        headers=headers,
        properties=properties,
        delivery_info={**properties["delivery_info"], "redelivered": redelivered},
        accept=accept,
    )
