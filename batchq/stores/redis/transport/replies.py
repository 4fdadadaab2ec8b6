"""Translates error replies and redis-py's exceptions into batchq's errors."""

import ssl
from typing import Any, NoReturn

import redis

from batchq.errors import ConfigError, InternalError, StoreCorrupt, StoreDenied, StoreFull

Reply = Any
Command = tuple[str | bytes | int, ...]

_REPLICA = "it is a replica: point the url at the primary or its sentinels"
#: Codes that mean "not executed, try again", with advice for the operator.
_TRANSIENT = {
    "LOADING": "the server is starting and will answer once its data is loaded",
    "READONLY": _REPLICA,
    "MASTERDOWN": _REPLICA,
    "CLUSTERDOWN": "part of the cluster is unavailable: check CLUSTER INFO",
    "TRYAGAIN": "a slot is being migrated: wait for that to finish",
    "BUSY": "a script is blocking the server: end it with SCRIPT KILL",
    "NOREPLICAS": "too few replicas are connected: check min-replicas-to-write",
    "MISCONF": "the server cannot save: check its disk and its log",
}
_DENIED = ("NOAUTH", "WRONGPASS")
#: Redis and Valkey name the script in every error that is raised inside one.
_IN_SCRIPT = ("user_script", "Error compiling script")
_REFUSED_IN_SCRIPT = ("command is not allowed from script", "command called from script")
_CLIENT_LIMIT = "max number of clients"
_FEWER_CLIENTS = "raise the server's maxclients, or run fewer workers: a pool of N workers needs 2N + 2 connections"
_CHECK_TLS = "the url starts with rediss:// if the server uses TLS, and with redis:// if not"
#: OpenSSL's verification codes for a certificate that was issued to another host name or IP address.
NAME_MISMATCH = (62, 64)
_MATCH_CERTIFICATE = (
    "use the host name in the server's certificate, and for a cluster that announces IP addresses, make it the url's "
    "only host; ?ssl_check_hostname=false accepts any name"
)
_TRUST_CERTIFICATE = (
    "use the host name in the server's certificate, and add ?ssl_ca_certs=FILE to the url to trust its CA; "
    "?ssl_cert_reqs=none turns the check off"
)


class ErrorReply(redis.ResponseError):
    """An error reply with its full text. The connection remains usable."""

    #: The cluster node or slot that the reply is about, and the slot of its command.
    part = ""
    slot: int | None = None

    @property
    def code(self) -> str:
        return str(self).partition(" ")[0]


class Rejected(redis.ConnectionError):
    """The server executed nothing: it is loading its data, in protected mode or at its client limit."""


class AttemptFailed(Exception):
    """One attempt failed and may be retried. Callers of the store see StoreUnavailable or StoreDenied instead."""

    def __init__(
        self,
        text: str,
        *,
        sent: bool = False,
        denied: bool = False,
        refused: bool = False,
        timed_out: bool = False,
        skipped: bool = False,
        unknown: bool = False,
        hung_up: bool = False,
        advice: str = "check the url and that the server is running",
    ) -> None:
        super().__init__(text)
        #: Advice for the operator.
        self.advice = advice
        #: The server refuses writes but may still answer reads.
        self.refused = refused
        #: The call may have been executed.
        self.sent = sent
        #: Authentication failed.
        self.denied = denied
        self.timed_out = timed_out
        #: No attempt was made, because the node is known to be down.
        self.skipped = skipped
        #: An error reply that batchq does not recognize. It may be permanent, and may concern only this call.
        self.unknown = unknown
        #: The server closed a new connection without a reason, as a TLS server does at its client limit.
        self.hung_up = hung_up
        self.is_client_limit = _CLIENT_LIMIT in text
        #: The cluster node or slot that failed, or an empty string for the whole store.
        self.part = ""
        self.slot: int | None = None

    @property
    def keeps_connection(self) -> bool:
        """Whether a new connection would get the same refusal. After others, the address may lead to a new primary."""
        return self.refused and (self.unknown or bool(self.part))

    def only(self, part: str, slot: int | None) -> AttemptFailed:
        """Limit the failure to a part of a cluster. Rejected credentials always concern the whole store."""
        if not self.denied:
            self.part, self.slot = part, slot
        return self


def raise_for_failure(error: BaseException, where: str, *, sent: bool = False, db: int = 0) -> None:
    """Translate a failure of the connection or its handshake. Return if the exception is of any other kind."""
    if not isinstance(error, redis.RedisError | OSError):
        return
    text = f"redis at {where}: {text_of(error)}"
    if isinstance(error, redis.AuthenticationError):
        raise AttemptFailed(f"{text}; check the user and password of the url", denied=True) from error
    if isinstance(error, Rejected):
        advice = _TRANSIENT.get(str(error).partition(" ")[0], "check the server's configuration")
        raise AttemptFailed(text, advice=_FEWER_CLIENTS if _CLIENT_LIMIT in text else advice) from error
    if isinstance(error, ErrorReply):
        if "DB index" in text:
            raise ConfigError(
                f"url: expected a database that redis at {where} has, found {db}; use a smaller number"
            ) from error
        if "SELECT is not allowed" in text:
            raise ConfigError(f"url: redis at {where} is a cluster, which has only database 0; found {db}") from error
        raise_for(error, where, sent=sent)
    if sent:
        raise AttemptFailed(text, sent=True, timed_out=isinstance(error, redis.TimeoutError)) from error
    raise _connect_failure(error, text) from error


def _connect_failure(error: BaseException, text: str) -> AttemptFailed:
    # redis-py wraps the socket's error. For the end of the stream, it has only a message.
    cause = error.__context__
    if isinstance(error, redis.TimeoutError):
        return AttemptFailed(text, timed_out=True, advice=f"check that the server is running, and that {_CHECK_TLS}")
    if isinstance(cause, ssl.SSLCertVerificationError):
        return AttemptFailed(
            text, advice=_MATCH_CERTIFICATE if cause.verify_code in NAME_MISMATCH else _TRUST_CERTIFICATE
        )
    if isinstance(cause, ssl.SSLError | ConnectionResetError | BrokenPipeError) or "closed by server" in text:
        advice = f"check that {_CHECK_TLS}; the server may also be at its connection limit, or need ?ssl_certfile=FILE"
        return AttemptFailed(text, hung_up=True, advice=advice)
    return AttemptFailed(text)


def text_of(error: BaseException) -> str:
    """Return the error message on one line."""
    return " ".join(str(error).split()) or type(error).__name__


def denied(where: str, what: str) -> StoreDenied:
    """Build the error for a missing ACL permission."""
    return StoreDenied(
        f"redis at {where} denied access: {what}; grant the Redis user that permission (see docs/redis.md)"
    )


def _refused_command(error: ErrorReply, where: str, failed_command: str) -> StoreDenied | None:
    """Return the exception for a command that the server forbids or does not know."""
    text = str(error)
    if error.code == "NOPERM" or "ACL failure in script" in text or "user executing the script can't" in text:
        what = f"{text} (command {failed_command})" if failed_command and failed_command not in text.lower() else text
        return denied(where, what)
    if "unknown command" in text:
        return StoreDenied(
            f"redis at {where} does not know a command that batchq needs: {text}; it is too old, or has renamed it"
        )
    if any(sign in text for sign in _REFUSED_IN_SCRIPT):
        return StoreDenied(
            f"redis at {where} refuses {failed_command.upper() or 'a command'} inside scripts, which batchq needs: "
            f'{text}; use a server that allows it (see "Hosted services" in docs/redis.md)'
        )
    return None


def raise_for(error: ErrorReply, where: str, failed_command: str = "", key: str = "", *, sent: bool = True) -> NoReturn:
    """Raise the exception for an error reply: AttemptFailed if the condition is temporary.

    `failed_command` and `key` are the command and the key on which a script failed, if known.
    """
    code, text = error.code, str(error)
    if code in _TRANSIENT:
        failure = AttemptFailed(f"redis at {where}: {text}", refused=True, advice=_TRANSIENT[code])
        raise failure.only(error.part, error.slot) from error
    if code == "OOM" or "OOM command not allowed" in text:
        raise StoreFull(
            f"redis at {where} is out of memory (maxmemory); "
            "raise maxmemory or let the workers catch up. If few jobs are stored, the queues' histories may be "
            "using the memory, so lower history_size"
        ) from error
    # An unauthenticated client gets this protocol error instead of NOAUTH for a long command.
    if code in _DENIED or "Protocol error: unauthenticated" in text:
        raise AttemptFailed(f"redis at {where}: {text}; check the user and password of the url", denied=True) from error
    if (refusal := _refused_command(error, where, failed_command)) is not None:
        raise refusal from error
    if code == "WRONGTYPE" or "WRONGTYPE" in text:
        what = f"the key {key}" if key else "a key of this prefix"
        raise StoreCorrupt(
            f"redis at {where}: WRONGTYPE; {what} was written by something else: rename or delete it"
        ) from error
    if any(sign in text for sign in _IN_SCRIPT):
        raise InternalError(f"redis at {where}: {text}") from error
    # A proxy may answer with an error after it has passed the call on, so the outcome is unknown.
    advice = "check the limits and the status of the service"
    failure = AttemptFailed(f"redis at {where}: {text}", sent=sent, refused=True, unknown=True, advice=advice)
    raise failure.only(error.part, error.slot) from error
