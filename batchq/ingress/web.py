"""The ASGI application of the ingress. POST /q/{queue}/{job} stores an event as a job and then responds with 202."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from starlette.applications import Starlette
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from batchq import log
from batchq.app import App
from batchq.client.refs import DeferredJob
from batchq.core.clock import SYSTEM
from batchq.core.functions import awaited
from batchq.core.json import orjson
from batchq.core.masking import mask_query
from batchq.core.middleware import around_enqueue
from batchq.core.payload import pack_fields
from batchq.core.registry import check_name
from batchq.errors import BatchqError, ConfigError, JobTooLarge, UnknownHandler
from batchq.handler import Call
from batchq.ingress.refusals import Refusals, Refused
from batchq.ingress.signatures import PROVIDERS, BadSignature, json_field
from batchq.ingress.sources import Source, retry_after
from batchq.job import ID, check_queue

#: The number of unknown handler names that are logged.
MAX_UNKNOWN_HANDLERS = 100
#: The most characters of an event's id and URL that the run history gets.
MAX_DETAIL = 300
_TRY_LATER = {"Retry-After": "5"}
#: The answer to a handshake may repeat the sender's text, which a browser must not interpret.
_INERT = {"X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}


def _respond(status: int, headers: Mapping[str, str] | None = None, **fields: Any) -> Response:
    return Response(orjson.dumps(fields), status, headers, media_type="application/json")


def _build_job(call: Call[..., Any], kwargs: dict[str, Any], details: dict[str, str]) -> DeferredJob[Any]:
    """Build an event's job, with its details for the run history."""
    shortened = {name: value[:MAX_DETAIL] for name, value in details.items() if value}
    try:
        return call.build_deferred((), kwargs, fields=pack_fields({"details": shortened}))
    except JobTooLarge as error:
        raise Refused(413, "The event is larger than max_payload allows.") from error
    except (TypeError, ValueError) as error:
        raise Refused(422, "The handler does not accept this event's arguments.") from error


class Ingress:
    """Handles requests. The first source whose path matches is used."""

    def __init__(self, app: App, sources: Sequence[Source]) -> None:
        self._app = app
        self._unknown_handlers: set[str] = set()
        self._sources = list(sources)
        self.refusals = Refusals()

    async def receive(self, request: Request) -> Response:
        queue, job = request.path_params["queue"], request.path_params["job"]
        source = next((one for one in self._sources if one.fits(queue, job)), None)
        try:
            if source is None:
                raise Refused(404, f"No source may send to {queue:.100}/{job:.200}.")
            return await self._receive(request, source, queue, job)
        except Refused as error:
            refused = error
        except Exception as error:  # noqa: BLE001 - the sender must retry, and must learn nothing about the fault
            refused = Refused(503, "The event could not be stored. Try again later.", _TRY_LATER)
            refused.__cause__ = error
        self.refusals.record(refused, source.name if source else "", queue, job)
        return _respond(refused.status, refused.headers, error=str(refused))

    async def _receive(self, request: Request, source: Source, queue: str, job: str) -> Response:
        try:
            check_queue(queue)
            check_name(job)
        except ConfigError as error:
            raise Refused(404, str(error)) from None
        headers = {name.lower(): value for name, value in request.headers.items()}
        if request.method != "POST" and source.handshake is None:
            raise Refused(405, "This source answers no handshake. Use POST.", {"Allow": "POST"})
        if source.tokens and not source.knows(headers.get("authorization", "")):
            raise Refused(401, "The bearer token is missing or wrong.", {"WWW-Authenticate": "Bearer"})
        if request.method != "POST" and source.handshake is not None:
            return _handshake(await _call(source.handshake, dict(request.query_params), headers, source.secrets))
        body = await _read(request, source.max_body)
        provider_id = await _verify(source, headers, body)
        if source.signature == "slack" and json_field(body, "type") == "url_verification":
            return _respond(200, challenge=json_field(body, "challenge"))
        # Checked last, so that unauthenticated requests cannot use up the source's rate.
        if source.bucket is not None and (wait_s := source.bucket.take()):
            raise Refused(429, "Too many events from this source.", {"Retry-After": retry_after(wait_s)})
        kwargs: dict[str, Any] = {"headers": {name: value for name, value in headers.items() if source.keeps(name)}}
        query = request.scope["query_string"].decode(errors="replace")
        if source.query:
            kwargs["query"] = query
        try:
            kwargs["body"] = body.decode()
        except UnicodeDecodeError:
            kwargs |= {"body": base64.b64encode(body).decode(), "base64": True}
        try:
            order = source.order_options(headers, body)
        except (TypeError, ValueError) as error:
            raise Refused(422, str(error)) from None
        event_id = _event_id(source, headers, provider_id)
        call = self._app.call(job).options(queue=queue, job_id=_job_id(source, job, event_id), **order)
        url = f"{request.scope['path']}?{mask_query(query)}".removesuffix("?")
        details = {"event_id": event_id, "url": url, "source": source.name}
        response = await self._enqueue(call, kwargs, details)
        if source.signature == "slack" and json_field(body, "type") is None:
            # Slack requires 200 for commands and interactions, and would show a body to the user.
            return Response()
        return response

    async def _enqueue(self, call: Call[..., Any], kwargs: dict[str, Any], details: dict[str, str]) -> Response:
        self._warn_if_unknown(call.queue, call.name)
        with around_enqueue(self._app.registry.middleware, call.name, call.queue):
            deferred = _build_job(call, kwargs, details)
            ref = deferred.ref
            ref.id, ref.created, ref.spooled = await deferred.producer.asend(
                ref.queue, deferred.job, deferred.when_full
            )
        fields: dict[str, Any] = {"id": ref.id, "created": ref.created, "spooled": ref.spooled}
        if not ref.created:
            # The event is stored, so a failed look-up must not fail the request.
            with contextlib.suppress(BatchqError):
                if (existing := await asyncio.to_thread(ref.get)) is not None:
                    fields["state"] = existing.state.value
        return _respond(202, **fields)

    def _warn_if_unknown(self, queue: str, job: str) -> None:
        """The event is stored anyway: its handler may be in a newer deployment, and many senders do not retry."""
        if job in self._unknown_handlers or len(self._unknown_handlers) >= MAX_UNKNOWN_HANDLERS:
            return
        try:
            self._app.registry.check_handled(job, queue)
        except UnknownHandler as error:
            self._unknown_handlers.add(job)
            log.event("warning", "unknown_handler", queue=queue, handler=job, why=str(error))


async def _read(request: Request, max_bytes: int) -> bytes:
    """Read the body, stopping as soon as it exceeds the limit."""
    length = request.headers.get("content-length", "0")
    if length.isdecimal() and int(length) > max_bytes:
        raise Refused(413, f"The body has {length} bytes, and max_body is {max_bytes}.")
    body = bytearray()
    try:
        async for part in request.stream():
            body += part
            if len(body) > max_bytes:
                raise Refused(413, f"The body is larger than max_body, which is {max_bytes} bytes.")
    except ClientDisconnect:
        raise Refused(400, "The sender disconnected before the end of the body.") from None
    return bytes(body)


async def _verify(source: Source, headers: Mapping[str, str], body: bytes) -> str | None:
    """Check the signature, and return the provider's id for the event if there is one."""
    if source.signature:
        try:
            return PROVIDERS[source.signature].verify(headers, body, source.secrets, SYSTEM.now_us() / 1e6)
        except BadSignature as error:
            raise Refused(401, str(error)) from None
    if source.verifier is None:
        return None
    try:
        verdict = await _call(source.verifier, headers, body, source.secrets)
    except Exception as error:
        raise Refused(401, "The request could not be verified.") from error
    if verdict is True:
        return None
    if verdict and isinstance(verdict, str | int):
        return str(verdict)
    raise Refused(401, "The verifier did not accept the request.")


async def _call(function: Callable[..., object], *args: object) -> object:
    """Call a function of the application, which may block or be async."""
    return await awaited(await asyncio.to_thread(function, *args))


def _handshake(answer: object) -> Response:
    if isinstance(answer, dict):
        return Response(orjson.dumps(answer), headers=_INERT, media_type="application/json")
    if answer is True or isinstance(answer, str):
        return Response("" if answer is True else answer, headers=_INERT, media_type="text/plain")
    raise Refused(403, "The handshake was not accepted.")


def _event_id(source: Source, headers: Mapping[str, str], provider_id: str | None) -> str:
    """Return the key that identifies a repeated event, or an empty string."""
    event_id, idempotency_key = headers.get(source.id_header) or provider_id, headers.get("idempotency-key")
    # No signature covers Idempotency-Key.
    key = (event_id or idempotency_key) if source.signature or source.verifier else (idempotency_key or event_id)
    return key or ""


def _job_id(source: Source, job: str, key: str) -> str | None:
    if not key:
        return None
    named = f"{job}:{source.name}:{key}"
    return named if ID.fullmatch(named) else f"e-{hashlib.sha256(named.encode()).hexdigest()}"


def make_web(app: App, sources: Sequence[Source], *, metrics: bool = False) -> Starlette:
    """Return the ingress as an ASGI application. With `metrics`, GET /metrics reports the refused requests."""
    ingress = Ingress(app, sources)
    for source in sources:
        # Escaping a JSON body inside the job can double its size.
        if 2 * source.max_body > app.settings.max_payload_bytes:
            why = "Large bodies will get 413. Set max_payload (at most 16MiB) to twice max_body."
            log.event("warning", "max_body_too_large", source=source.name, why=why)

    async def health(request: Request) -> Response:
        return Response(b"ok\n", media_type="text/plain")

    async def refusals(request: Request) -> Response:
        return Response(ingress.refusals.metrics(), media_type="text/plain; version=0.0.4")

    routes = [Route("/q/{queue}/{job:path}", ingress.receive, methods=["POST", "GET"]), Route("/health", health)]
    return Starlette(routes=[*routes, Route("/metrics", refusals)] if metrics else routes)
