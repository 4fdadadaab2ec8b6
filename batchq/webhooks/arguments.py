"""Stores the arguments of a delivery, which are sent as text or JSON and so need not keep their classes."""

from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter
from typing import Any
from uuid import UUID

from batchq.core.formats.payload import MAX_DEPTH, pack_arguments, plain_message
from batchq.core.util.scalars import plain_value
from batchq.core.values.arguments import TAGGED_START, ArgumentTypes


class DeliveryTypes(ArgumentTypes):
    """Stores a body of bytes as Base64 text, in the form that the ingress uses."""

    def __init__(self, deliver: Callable[..., Any], signature: Callable[..., Any] | None) -> None:
        super().__init__(signature or deliver)
        self._has_signature = signature is not None

    def own_parameters(self) -> list[Parameter]:
        """Return no parameters, because a delivery checks its arguments itself."""
        return []

    def pack(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        if isinstance(body := args[1] if len(args) > 1 else kwargs.get("body"), bytes | bytearray | memoryview):
            text, kwargs = b64encode(body).decode(), {**kwargs, "base64": True}
            args, kwargs = ((args[0], text), kwargs) if len(args) > 1 else (args, {**kwargs, "body": text})
        try:
            return self._pack_annotated(args, kwargs)
        except TypeError, ValueError:
            args, kwargs = _plain_json([*args]), _plain_json({**kwargs})
        if isinstance(event_id := kwargs.get("event_id"), UUID):
            kwargs = {**kwargs, "event_id": str(event_id)}
        # Advice about an annotation helps only a caller who has written it.
        if self._has_signature:
            return self._pack_annotated(args, kwargs)
        if not isinstance(url := args[0] if args else kwargs.get("url", ""), str):
            raise TypeError(f"url: expected a string, found {type(url).__name__}. For a URL object, pass str(url).")
        return _pack_plain(args, kwargs)

    def _pack_annotated(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
        try:
            packed = super().pack(args, kwargs)
        except TypeError as error:
            raise TypeError(plain_message(error)) from None
        # A body is sent as JSON, so a value that needs tags is refused.
        return _pack_plain(args, kwargs) if packed.startswith(TAGGED_START) else packed


def _pack_plain(args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    try:
        return pack_arguments(args, kwargs)
    except TypeError as error:
        raise TypeError(plain_message(error)) from None


def _plain_json(value: Any, depth: int = 0) -> Any:
    """Return a copy with built-in values for subclasses, such as a serializer's data or a rendered template."""
    if depth > MAX_DEPTH:
        raise ValueError(f"The delivery is cyclic, or nested deeper than {MAX_DEPTH} levels.") from None
    # A form has several values for each key, so the caller must choose.
    if isinstance(value, dict) and not hasattr(type(value), "getlist"):
        return {plain_value(key): _plain_json(item, depth + 1) for key, item in value.items()}
    if isinstance(value, list):
        return [_plain_json(item, depth + 1) for item in value]
    return plain_value(value)
