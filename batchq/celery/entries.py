"""Decodes the entries of Celery's Redis lists into the messages that the batchq transport would have been given."""

import base64
import json
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from celery.worker.strategy import hybrid_to_proto2
from kombu import Message, serialization
from kombu.utils import json as kombu_json


def task_message(entry: bytes, queue: str, accept: Collection[str]) -> dict[str, Any]:
    """Return a message of protocol 2. Raises any exception if the entry is not a task."""
    message = _decode(entry)
    properties = message["properties"]
    properties["delivery_info"] = {"exchange": "", "routing_key": queue} | (properties.get("delivery_info") or {})
    if "task" not in message["headers"]:
        message = _from_protocol_1(message, _payload(message, accept))
    elif message["content-type"] == "application/json" and not message["headers"].get("compression"):
        # A worker reports a body that it cannot decode, and fails the task's result.
        with suppress(ValueError):
            message = _with_standard_json(message)
    if not all(isinstance(value := message["headers"].get(name), str) and value for name in ("task", "id")):
        raise ValueError("it has no task name or no id")
    return message


def control_command(entry: bytes, accept: Collection[str]) -> dict[str, Any]:
    """Return a remote control command. Raises any exception if the entry is not one."""
    command = _payload(_decode(entry), accept)
    return {**command, "method": str(command["method"]), "arguments": dict(command["arguments"])}


def _decode(entry: bytes) -> dict[str, Any]:
    stored = kombu_json.loads(entry)
    body, properties = stored["body"], dict(stored["properties"])
    properties.pop("delivery_tag", None)
    return {
        "body": base64.b64decode(body) if properties.pop("body_encoding", None) == "base64" else body.encode(),
        "content-type": stored.get("content-type"),
        "content-encoding": stored.get("content-encoding"),
        "headers": dict(stored.get("headers") or {}),
        "properties": properties,
    }


def _as_kombu(message: dict[str, Any], accept: Collection[str]) -> Message:
    return Message(
        message["body"],
        content_type=message["content-type"],
        content_encoding=message["content-encoding"],
        headers=message["headers"],
        accept=accept,
    )


def _payload(message: dict[str, Any], accept: Collection[str]) -> Any:
    """Decode the body, if the app accepts its content type."""
    return _as_kombu(message, accept).decode()


def _with_standard_json(message: dict[str, Any]) -> dict[str, Any]:
    """Rewrite the JSON of other languages' clients as Celery writes it, so that the job has readable arguments."""
    payload = json.loads(message["body"])
    if isinstance(payload, dict):
        return _from_protocol_1(message, payload)
    if isinstance(payload, list) and len(payload) == 3 and payload[2] is None:
        payload[2] = {}
    return message | {"body": json.dumps(payload)}


def _from_protocol_1(message: dict[str, Any], payload: object) -> dict[str, Any]:
    if not isinstance(payload, dict) or "task" not in payload | message["headers"]:
        raise ValueError("it is not a task")
    parts, headers, _, _ = hybrid_to_proto2(_as_kombu(message | {"body": b""}, ()), payload)
    headers["group"] = headers.get("group") or payload.get("taskset")
    headers.pop("compression", None)
    _, encoding, body = serialization.dumps(parts, serialization.registry.type_to_name[message["content-type"]])
    return message | {"body": body, "content-encoding": encoding, "headers": headers}
