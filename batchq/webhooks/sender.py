"""Sends one signed POST, and turns the response into the outcome of the job. Only pools import this module."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from socket import gaierror
from typing import Any, NamedTuple

import aiohttp
from yarl import URL

from batchq.app import App
from batchq.backoff import DEFAULT_CAP_MS, Called, Curve
from batchq.context import CurrentJob, current_job
from batchq.core.handlers.mistakes import Mistake
from batchq.core.jobs.turns import Turn, current_turn
from batchq.core.reporting.masked_jobs import mask_response
from batchq.core.reporting.masking import digest, mask_text
from batchq.core.util.durations import retry_after_s
from batchq.errors import ConfigError, Dead, Retry
from batchq.integrations import sqlalchemy_transactions
from batchq.webhooks.addresses import ids_in
from batchq.webhooks.client import Client, Response, UnreadableResponse
from batchq.webhooks.deliver import Delivered
from batchq.webhooks.endpoints import NEW_URL
from batchq.webhooks.limits import DeliveryFailed, SenderFailed
from batchq.webhooks.look_ups import FoundEndpoint, LookUps, call_application
from batchq.webhooks.request import Message, check_headers, encode, list_of_secrets, sign
from batchq.webhooks.urls import Blocked, check_url, host_of

_UNREACHABLE = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.ClientHttpProxyError, gaierror)
#: OpenSSL's codes for a certificate that is self-signed, or whose issuer is not trusted.
_UNKNOWN_ISSUER = frozenset((2, 18, 19, 20, 21))


class _Request(NamedTuple):
    url: URL
    content: bytes
    headers: dict[str, str]
    #: Removes the request's credentials from a text of the receiver.
    masked: Callable[[str], str]


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Sender:
    """Sends the deliveries of one handler."""

    app: App
    name: str
    client: Client
    #: For published deliveries.
    untraced_client: Client
    timeout_s: float
    secrets: Sequence[str] | Callable[[str], Any]
    allows_unsigned: bool
    common_headers: dict[str, str]
    dead_statuses: frozenset[int]
    backoff: Curve | Called
    look_ups: LookUps

    async def send_to_url(self, url: str, message: Message) -> Delivered:
        job, address = current_job(), str(url)
        turn = self._turn_to_give_up(job)
        job.annotate(event_id=message.event_id or job.id, url=address)
        if mask_text(address) != address:
            job.annotate(url_digest=digest(address))
        try:
            target = check_url(address)
            own = check_headers(message.headers)
            secrets = self.secrets
            if callable(secrets):
                secrets = list_of_secrets(await call_application(self.app, secrets, url))
                self._warn_of_open_session(job, "secrets")
            content, headers = self._compose(job, message, own, secrets)
        except (Blocked, ConfigError) as error:
            # No retry can help, and Dead does not count against a circuit breaker.
            raise Dead(str(error)) from None
        masked = partial(mask_response, url=address, headers=self.common_headers | own)
        request = _Request(target, content, headers, masked)
        response = await self._post(self.client, request, turn)
        shown = request.masked(response.excerpt)
        job.annotate(status=response.status, response=shown)
        if not _is_accepted(response):
            raise self._failure_of(job, request, response, shown)
        return Delivered(status=response.status, excerpt=response.excerpt)

    async def send_to_endpoint(self, address: str, published_to: Mapping[str, Any], message: Message) -> Delivered:
        job = current_job()
        turn = self._turn_to_give_up(job)
        job.annotate(event_id=message.event_id)
        endpoint = await self.look_ups.find(*ids_in(address, published_to))
        self._warn_of_open_session(job, "endpoints")
        job.annotate(host=host_of(endpoint.url))
        request = self._request_for(job, endpoint, message)
        try:
            response = await self._post(self.untraced_client, request, turn)
        except Dead as refusal:
            raise Dead(request.masked(str(refusal))) from None
        except DeliveryFailed as failure:
            failure.args = (request.masked(str(failure)),)
            # The job's host may be out of date, so only the endpoint's circuit counts this.
            failure.is_unreachable = False
            if not isinstance(failure, SenderFailed):
                await self.look_ups.note_failure(endpoint)
            raise
        shown = request.masked(response.excerpt)
        job.annotate(status=response.status, response=shown)
        if _is_accepted(response):
            await self.look_ups.note_success(endpoint)
            return Delivered(status=response.status, excerpt=shown)
        await self._note_refusal(endpoint, response.status)
        raise self._failure_of(job, request, response, shown)

    def _request_for(self, job: CurrentJob, endpoint: FoundEndpoint, message: Message) -> _Request:
        try:
            own = check_headers(message.headers) | endpoint.headers
            content, headers = self._compose(job, message, own, endpoint.secrets)
        except ConfigError as error:
            raise Dead(str(error)) from None
        given = self.common_headers | own

        def masked(text: str) -> str:
            return mask_response(endpoint.hide(text), endpoint.url, given)

        return _Request(check_url(endpoint.url), content, headers, masked)

    async def _note_refusal(self, endpoint: FoundEndpoint, status: int) -> None:
        """Report an endpoint that is gone. Raises Retry if only an earlier URL of the endpoint is gone."""
        if status == HTTPStatus.GONE and status in self.dead_statuses:
            has_moved = await self.look_ups.note_gone(endpoint)
            if has_moved:
                raise Retry(NEW_URL)
        elif not self.client.is_proxy_refusal(status):
            await self.look_ups.note_failure(endpoint)

    def _compose(
        self, job: CurrentJob, message: Message, own_headers: dict[str, str], secrets: Sequence[str]
    ) -> tuple[bytes, dict[str, str]]:
        """Return the content and all the headers of a request. Raises ConfigError."""
        if not (secrets or self.allows_unsigned):
            raise ConfigError(
                "The secrets or endpoints function found no secret, so the event was not sent. To send such events "
                "unsigned, pass allow_unsigned=True to webhooks.register."
            )
        content, content_type = encode(message.body, is_base64=message.is_base64)
        return content, {
            "content-type": content_type,
            **self.common_headers,
            **own_headers,
            "accept-encoding": "identity",
            # With a key that all deliveries share, the receiver would drop every one but the first.
            "idempotency-key": own_headers.get("idempotency-key") or job.id,
            **sign(job.id, content, secrets),
        }

    async def _post(self, client: Client, request: _Request, turn: Turn | None) -> Response:
        """Send a request while other deliveries have their turns. Raises Dead or DeliveryFailed without a response."""
        if turn is not None and sqlalchemy_transactions.holds_connection():
            # The next look-up may be waiting for this job's connection, so the job must be able to end meanwhile.
            turn.is_needed_afterwards = False
        async with nullcontext() if turn is None else turn.given_up():
            try:
                return await client.post(request.url, request.content, request.headers)
            except (Blocked, aiohttp.InvalidURL) as error:
                raise Dead(mask_text(str(error))) from None
            except UnreadableResponse as error:
                raise DeliveryFailed(error.message) from None
            except (aiohttp.ClientError, OSError) as error:
                raise self._failure_to_connect(error) from None

    def _failure_to_connect(self, error: Exception) -> DeliveryFailed:
        text = f"no answer within {self.timeout_s:g} s" if type(error) is TimeoutError else str(error)
        if isinstance(error, aiohttp.ClientResponseError):
            # Its full text may contain the proxy's password.
            text = f"{error.status} {error.message}"
        if _has_unknown_issuer(error):
            text += ". To trust a private certificate authority, set SSL_CERT_FILE for the pool, or use ssl_context."
        kind = SenderFailed if self.client.is_own_failure(error) else DeliveryFailed
        failure = kind(mask_text(f"{type(error).__name__}: {text}"))
        failure.is_unreachable = isinstance(error, _UNREACHABLE)
        return failure

    def _turn_to_give_up(self, job: CurrentJob) -> Turn | None:
        """Return None if the job has no turn, or must keep it during the request."""
        turn = current_turn.get()
        if turn is None or not (turn.is_needed_afterwards and sqlalchemy_transactions.holds_connection()):
            return turn
        # Once all connections are taken, the next `around_run` would block the event loop, and so their release.
        why = (
            "Middleware holds a SQLAlchemy connection during each delivery, so the worker sends one at a time. "
            f"End its transaction before the handler runs, or skip it if invocation.name is {self.name!r}."
        )
        Mistake("few_slots", self.name, why).report(self.app.registry, job=job.id)
        return None

    def _warn_of_open_session(self, job: CurrentJob, option: str) -> None:
        # In the harness, the session may belong to a test's transaction.
        if sqlalchemy_transactions.holds_connection() and self.app.producer.harness is None:
            why = (
                f"A SQLAlchemy session is still in a transaction after the {option} function, so it holds a connection "
                "during the request. Slow receivers can then take all connections, and delay the other deliveries. "
                f"Read the {option} in a session of their own, in a `with` block."
            )
            Mistake("session_left_open", self.name, why).report(self.app.registry, job=job.id)

    def _failure_of(self, job: CurrentJob, request: _Request, response: Response, excerpt: str) -> Exception:
        """Return the exception that decides whether and when the delivery is retried."""
        text = f"{response.status} {request.masked(response.reason)}: {excerpt}".removesuffix(": ")
        if 300 <= response.status < 400:
            location = request.masked(response.headers.get("location", "")[:200])
            text = f"redirects are not followed: {text} (Location: {location})"
        if self.client.is_proxy_refusal(response.status):
            return SenderFailed(text)
        if response.status in self.dead_statuses:
            refusal = Dead(text)
            refusal.add_note(f"The answer is from {request.url.host}. For the endpoint, run: batchq show {job.id}")
            return refusal
        failure = DeliveryFailed(text)
        if after_s := retry_after_s(response.headers.get("retry-after"), datetime.now(UTC)):
            # The receiver chooses this delay, so it has a limit even if the backoff has none.
            cap_ms = self.backoff.cap_ms if isinstance(self.backoff, Curve) else DEFAULT_CAP_MS
            after_s = min(after_s, cap_ms / 1000)
            failure.retry_after_s = after_s
            retry = Retry(text, after=max(after_s, self.backoff.delay_ms(job.attempt, failure) / 1000))
            retry.__cause__ = failure
            return retry
        return failure


def _is_accepted(response: Response) -> bool:
    return 200 <= response.status < 300


def _has_unknown_issuer(error: Exception) -> bool:
    if not isinstance(error, aiohttp.ClientConnectorCertificateError):
        return False
    return getattr(error.certificate_error, "verify_code", None) in _UNKNOWN_ISSUER
