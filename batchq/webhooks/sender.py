"""Sends one signed request, and turns the response into the outcome of the job. Only pools import this module."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from http import HTTPStatus
from socket import gaierror
from typing import Any

import aiohttp

from batchq.app import App
from batchq.backoff import DEFAULT_CAP_MS, Called, Curve
from batchq.context import CurrentJob, current_job
from batchq.core.handlers.mistakes import Mistake
from batchq.core.jobs.turns import Turn, current_turn
from batchq.core.reporting.masked_jobs import mask_response
from batchq.core.reporting.masking import MASK, digest, mask_text
from batchq.core.reporting.secrets import MIN_SECRET
from batchq.core.util.clock import monotonic_ns
from batchq.core.util.durations import retry_after_s
from batchq.errors import ConfigError, Dead, Retry
from batchq.integrations import sqlalchemy_transactions
from batchq.webhooks import answers
from batchq.webhooks.addresses import ids_in
from batchq.webhooks.answers import answered
from batchq.webhooks.attempts import AttemptLog
from batchq.webhooks.client import Client, Response, UnreadableResponse
from batchq.webhooks.deliver import Delivered
from batchq.webhooks.limits import DeliveryFailed, SenderFailed
from batchq.webhooks.look_ups import FoundEndpoint, LookUps, call_application
from batchq.webhooks.request import (
    Message,
    Request,
    Sign,
    check_headers,
    encode,
    list_of_secrets,
    merge,
    sign,
    sign_with,
)
from batchq.webhooks.urls import Blocked, basic_authorization, check_url, host_of, split_credentials

_UNREACHABLE = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.ClientHttpProxyError, gaierror)
#: What a request raises if its URL is not allowed, and if it gets no response.
_FORBIDDEN = (Blocked, aiohttp.InvalidURL)
_UNANSWERED = (UnreadableResponse, aiohttp.ClientError, OSError)
#: OpenSSL's codes for a certificate that is self-signed, or whose issuer is not trusted.
_UNKNOWN_ISSUER = frozenset((2, 18, 19, 20, 21))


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
    own_sign: Sign | None
    attempts: AttemptLog

    async def send_to_url(self, url: str, message: Message) -> Delivered:
        job, address = current_job(), str(url)
        turn = self._turn_to_give_up(job)
        job.annotate(event_id=message.event_id or job.id, url=address)
        if mask_text(address) != address:
            job.annotate(url_digest=digest(address))
        try:
            bare_url, login = split_credentials(address)
            target = check_url(bare_url)
            own = merge(check_headers(message.headers), basic_authorization(login))
            secrets = self.secrets
            if callable(secrets):
                secrets = list_of_secrets(await call_application(self.app, secrets, url))
                self._warn_of_open_session(job, "secrets")
            content, headers, signed = self._compose(job, message, own, secrets)
        except (Blocked, ConfigError) as error:
            # No retry can help, and Dead does not count against a circuit breaker.
            raise Dead(str(error)) from None
        masked = partial(mask_response, url=address, headers=self.common_headers | own | signed)
        request = Request(target, content, headers, signed, masked)
        try:
            response = await _send(self.client, request, turn)
        except _FORBIDDEN as error:
            raise Dead(mask_text(str(error))) from None
        except _UNANSWERED as error:
            raise self._failure_to_connect(error) from None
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
        report = partial(self.attempts.add, endpoint, request, message.event_id, monotonic_ns())
        try:
            response = await _send(self.untraced_client, request, turn)
        except (*_FORBIDDEN, *_UNANSWERED) as error:
            failure, answer = self._unanswered(request, error)
        else:
            await report(self._for_customer(request, response))
            return await self._conclude(job, endpoint, request, response)
        # This is outside the `except` block, so that a logged error cannot have the unmasked one as its context.
        await report(answer)
        if type(failure) is DeliveryFailed:
            await self.look_ups.note_failure(endpoint)
        raise answered(failure, answer)

    def _unanswered(self, request: Request, error: Exception) -> tuple[Exception, str]:
        """Return the exception and the customer's answer for a published delivery that got no response."""
        if isinstance(error, _FORBIDDEN):
            return Dead(request.masked(str(error))), answers.NO_ADDRESS
        failure = self._failure_to_connect(error)
        failure.args = (request.masked(str(failure)),)
        # The job's host may be out of date, so only the endpoint's circuit counts this.
        failure.is_unreachable = False
        if isinstance(failure, SenderFailed):
            return failure, answers.OUR_SIDE
        return failure, _cause_of(error, self.timeout_s)

    async def _conclude(
        self, job: CurrentJob, endpoint: FoundEndpoint, request: Request, response: Response
    ) -> Delivered:
        """Turn the response to a published delivery into its result or its exception."""
        shown = request.masked(response.excerpt)
        job.annotate(status=response.status, response=shown)
        if _is_accepted(response):
            await self.look_ups.note_success(endpoint)
            return Delivered(status=response.status, excerpt=shown)
        await self._note_refusal(endpoint, response.status)
        refusal = self._failure_of(job, request, response, shown)
        raise answered(refusal, self._answer_for_proxy(request, response))

    def _for_customer(self, request: Request, response: Response) -> Response | str:
        """Return what the log of attempts may show of a response."""
        if self.client.is_proxy_refusal(response.status):
            return answers.OUR_SIDE
        if not self.client.may_proxy_answer(request.url):
            return response
        # A proxy adds headers to every response, and may have written a failure's page.
        start = response.start if _is_accepted(response) else b""
        return Response(response.status, "", {}, "", start)

    def _answer_for_proxy(self, request: Request, response: Response) -> str | None:
        """Return the answer that replaces a failure's text, or None if that certainly comes from the receiver."""
        if self.client.is_proxy_refusal(response.status):
            return answers.OUR_SIDE
        if self.client.may_proxy_answer(request.url):
            return str(response.status)
        return None

    def _request_for(self, job: CurrentJob, endpoint: FoundEndpoint, message: Message) -> Request:
        try:
            own = merge(check_headers(message.headers), endpoint.headers)
            content, headers, signed = self._compose(job, message, own, endpoint.secrets)
        except ConfigError as error:
            raise Dead(str(error)) from None
        given = self.common_headers | own | signed
        signatures = [value for value in signed.values() if len(value) >= MIN_SECRET and value != message.event_id]

        def masked(text: str) -> str:
            for signature in signatures:
                text = text.replace(signature, MASK)
            return mask_response(endpoint.hide(text), endpoint.url, given)

        return Request(check_url(endpoint.url), content, headers, signed, masked, endpoint.method)

    async def _note_refusal(self, endpoint: FoundEndpoint, status: int) -> None:
        """Report an endpoint that is gone. Raises Retry if only an earlier URL of the endpoint is gone."""
        if status == HTTPStatus.GONE and status in self.dead_statuses:
            has_moved = await self.look_ups.note_gone(endpoint)
            if has_moved:
                raise answered(Retry(answers.NEW_URL))
        elif not self.client.is_proxy_refusal(status):
            await self.look_ups.note_failure(endpoint)

    def _compose(
        self, job: CurrentJob, message: Message, own_headers: dict[str, str], secrets: Sequence[str]
    ) -> tuple[bytes, dict[str, str], dict[str, str]]:
        """Return the content, all the headers, and those of the application's `sign`. Raises ConfigError."""
        if self.own_sign is not None:
            # Tables often have an empty string for a missing secret.
            secrets = [secret for secret in secrets if secret]
        if not (secrets or self.allows_unsigned):
            raise ConfigError(
                "The secrets or endpoints function found no secret, so the event was not sent. To send such events "
                "unsigned, pass allow_unsigned=True to webhooks.register."
            )
        content, content_type = encode(message.body, is_base64=message.is_base64)
        fixed = {"accept-encoding": "identity"}
        if self.own_sign is None:
            signed = {}
            fixed |= sign(job.id, content, secrets)
        else:
            signed = sign_with(self.own_sign, content, secrets, message.event_id or job.id)
            fixed |= sign(job.id, content, secrets=())
        # With a key that all deliveries share, the receiver would drop every one but the first.
        if not any(value for name, value in own_headers.items() if name.lower() == "idempotency-key"):
            fixed["idempotency-key"] = job.id
        headers = merge({"content-type": content_type}, self.common_headers, own_headers, fixed, signed)
        if self.own_sign is None:
            # Some receivers look up a header by its lower-case name.
            headers = {name.lower(): value for name, value in headers.items()}
        return content, headers, signed

    def _failure_to_connect(self, error: Exception) -> DeliveryFailed:
        if isinstance(error, UnreadableResponse):
            return DeliveryFailed(error.message)
        text = f"no answer within {self.timeout_s:g} s" if type(error) is TimeoutError else str(error)
        if isinstance(error, aiohttp.ClientResponseError):
            # Its full text may contain the proxy's password.
            text = f"{error.status} {error.message}"
        if _has_unknown_issuer(error):
            text += (
                ". The receiver may not be sending its intermediate certificates. To trust a private authority, add it "
                "to a copy of certifi's bundle, and set SSL_CERT_FILE to that copy for the pool."
            )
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

    def _failure_of(self, job: CurrentJob, request: Request, response: Response, excerpt: str) -> Exception:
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


async def _send(client: Client, request: Request, turn: Turn | None) -> Response:
    """Send a request while other deliveries have their turns."""
    if turn is not None and sqlalchemy_transactions.holds_connection():
        # The next look-up may be waiting for this job's connection, so the job must be able to end meanwhile.
        turn.is_needed_afterwards = False
    async with nullcontext() if turn is None else turn.given_up():
        return await client.post(request.url, request.content, request.headers, request.method)


def _is_accepted(response: Response) -> bool:
    return 200 <= response.status < 300


def _cause_of(error: Exception, timeout_s: float) -> str:
    """Choose the customer's answer for a request that got no response."""
    match error:
        case gaierror() | aiohttp.ClientConnectorDNSError():
            return answers.NO_ADDRESS
        case aiohttp.ClientConnectorCertificateError():
            # This is one of OpenSSL's fixed texts, and names at most the URL's host.
            return answers.CERTIFICATE.format(getattr(error.certificate_error, "verify_message", "invalid"))
        case aiohttp.ClientSSLError():
            return answers.NO_TLS
        case _ if isinstance(error, _UNREACHABLE):
            return answers.REFUSED
        case TimeoutError():
            return answers.NO_ANSWER.format(timeout_s)
    return answers.HUNG_UP


def _has_unknown_issuer(error: Exception) -> bool:
    if not isinstance(error, aiohttp.ClientConnectorCertificateError):
        return False
    return getattr(error.certificate_error, "verify_code", None) in _UNKNOWN_ISSUER
