"""Parses Redis URLs with redis-py, adding the Sentinel and Cluster forms and stricter validation."""

import re
import ssl
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import SplitResult, parse_qsl, unquote, urlencode, urlsplit

import redis
from redis.connection import URL_QUERY_ARGUMENT_PARSERS, parse_url

from batchq.errors import ConfigError
from batchq.stores.redis.transport.credentials import ImportedProvider, PasswordFile

Address = tuple[str, int]

_FORM = (
    "url: expected redis://[user:password@]host:port/db, "
    "with any /, ?, # or @ of the user and password percent-encoded (%2F for /)"
)
_VERIFY_FLAGS = ("ssl_include_verify_flags", "ssl_exclude_verify_flags")
_OPTIONS = (
    *("db", "username", "password", "password_file", "credential_provider", "client_name"),
    *("ssl_ca_certs", "ssl_ca_path", "ssl_ca_data", "ssl_certfile", "ssl_keyfile", "ssl_password"),
    *("ssl_cert_reqs", "ssl_check_hostname", "ssl_min_version", "ssl_ciphers", *_VERIFY_FLAGS),
)
#: Accepted so that a URL can be shared with other clients. batchq sets its own timeouts, retries and encoding.
_IGNORED = (
    *("socket_timeout", "socket_connect_timeout", "socket_read_size", "socket_keepalive", "timeout", "protocol"),
    *("health_check_interval", "max_connections", "retry_on_timeout", "retry_on_error", "decode_responses"),
    *("encoding", "encoding_errors", "lib_name", "lib_version", "legacy_responses"),
)


@dataclass(frozen=True, slots=True)
class RedisUrl:
    #: "sentinel", "cluster", or "" for a single server.
    topology: str
    #: The server, the sentinels or the seed nodes. Empty for a Unix socket.
    addresses: list[Address]
    tls: bool
    #: Keyword arguments for a redis-py connection, without host and port.
    options: dict[str, Any] = field(repr=False)
    #: The name under which the sentinels monitor the primary.
    service: str
    sentinel_options: dict[str, Any] = field(repr=False)


def format_address(address: Address) -> str:
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse(url: str) -> RedisUrl:
    """Parse and validate a URL. A ConfigError never quotes the URL, which may contain a password."""
    try:
        return _parse(url)
    except ConfigError:
        raise
    except ValueError:
        raise ConfigError(_FORM) from None


def _parse(url: str) -> RedisUrl:
    # Recent versions of urlsplit reject an IPv6 address in a list of hosts, so take the hosts out first.
    head, netloc, tail = re.split(r"(?<=://)([^/?#]*)", url, maxsplit=1)
    parts = urlsplit(f"{head}host{tail}")
    scheme, _, topology = parts.scheme.partition("+")
    userinfo, at, hosts = netloc.rpartition("@")
    query = dict(parse_qsl(parts.query))
    _check_path(parts, scheme, topology, has_user=bool(at))
    path, service, sentinel_options = parts.path, "", {}
    if topology == "sentinel":
        service, path = _split_service(path)
        sentinel_options = {key: query.pop(f"sentinel_{key}", None) for key in ("username", "password")}
    if scheme != "unix" and "db" not in query:
        # redis-py would silently use database 0 for a path that is not a number.
        query["db"] = str(int(unquote(path).strip("/") or 0))

    addresses = []
    for host in hosts.split(",") if topology else [hosts]:
        server = parse_url(f"{scheme}://{userinfo}{at}{host}{path}")
        if topology and "host" not in server:
            raise ConfigError(f"{_FORM}; separate hosts with commas")
        if scheme != "unix":
            addresses.append(_address(host, server, topology))
    options = _query_options(query, tls=scheme == "rediss")
    options |= {key: server[key] for key in ("username", "password", "path") if key in server}
    _set_credential_provider(options)
    sentinel_options |= {key: value for key, value in options.items() if key.startswith(("ssl_", "client_name"))}
    return RedisUrl(topology, addresses, scheme == "rediss", options, service, sentinel_options)


def _check_path(parts: SplitResult, scheme: str, topology: str, *, has_user: bool) -> None:
    if scheme == "unix":
        if not parts.path.strip("/"):
            raise ConfigError("url: expected unix:///path/of.sock, found no path")
    elif not has_user and "@" in parts.fragment + ("" if topology else parts.path):
        # An unescaped / or # in the password ended the host part early.
        raise ConfigError(_FORM)
    if topology == "cluster" and parts.path.strip("/") not in ("", "0"):
        raise ConfigError("url: expected no database; a cluster has only database 0")


def _split_service(path: str) -> tuple[str, str]:
    """Return the service in the path of a Sentinel URL, and the rest of the path."""
    service, _, db = path.strip("/").partition("/")
    if not service or not (db or "0").isdigit():
        raise ConfigError(
            "url: expected redis+sentinel://[user:password@]host:port,host:port/NAME[/db], "
            "where NAME is the name given to `sentinel monitor`"
        )
    return service, f"/{db}"


def _address(host: str, server: dict[str, Any], topology: str) -> tuple[str, int]:
    """Return the name and port of one host. `server` is what redis-py has parsed from it."""
    default_port = 26379 if topology == "sentinel" else 6379
    # Hosts in a list are not percent-decoded, which would change their address in fallback files.
    name = urlsplit(f"//{host}").hostname if topology else server.get("host")
    return name or "localhost", server.get("port") or default_port


def _query_options(query: dict[str, str], *, tls: bool) -> dict[str, Any]:
    options: dict[str, Any] = {key: value for key, value in query.items() if key not in _IGNORED}
    for key, value in sorted(options.items()):
        if key not in _OPTIONS:
            raise ConfigError(f"url: expected a supported option ({', '.join(_OPTIONS)}), found {key:.40}")
        if key.startswith("ssl_") and not tls:
            raise ConfigError(f"url: {key} is for TLS: write rediss:// before the host, or remove the option")
        # Text options skip parse_url, because redis-py 6 percent-decodes them twice.
        if key in URL_QUERY_ARGUMENT_PARSERS:
            try:
                options[key] = parse_url(f"redis://?{urlencode({key: value})}")[key]
            except ValueError:
                raise ConfigError(f"url: invalid value {value!r:.60} for {key}") from None
        elif key in _VERIFY_FLAGS:
            raise ConfigError(f"url: {key} needs redis-py 7 or newer, found {redis.__version__}")
    name = options.get("client_name", "")
    if not all("!" <= letter <= "~" for letter in name):
        raise ConfigError(f"url: expected a client_name of ASCII characters without spaces, found {name!r:.40}")
    _convert_tls_options(options)
    return options


def _convert_tls_options(options: dict[str, Any]) -> None:
    key = ""
    try:
        if (key := "ssl_cert_reqs") in options:
            # Celery writes CERT_NONE where redis-py writes none.
            options[key] = ssl.VerifyMode["CERT_" + options[key].upper().removeprefix("CERT_")]
        if (key := "ssl_min_version") in options:
            options[key] = ssl.TLSVersion(int(options[key]))
        if (key := "ssl_ciphers") in options:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers(options[key])
    except KeyError, ValueError, ssl.SSLError:
        expected = {
            "ssl_cert_reqs": "none, optional or required",
            "ssl_min_version": "771 (TLS 1.2) or 772 (TLS 1.3)",
            "ssl_ciphers": "an OpenSSL cipher list",
        }
        raise ConfigError(f"url: expected {expected[key]} for {key}, found {options[key]!r:.60}") from None
    if "ssl_certfile" not in options:
        # A key is unused without its certificate, and redis-py would raise TypeError.
        options.pop("ssl_keyfile", None)


def _set_credential_provider(options: dict[str, Any]) -> None:
    given = [key for key in ("password", "password_file", "credential_provider") if key in options]
    if len(given) > 1:
        raise ConfigError(f"url: expected one source of credentials, found {' and '.join(given)}")
    if "password_file" in given:
        options["credential_provider"] = PasswordFile(options.pop("username", ""), options.pop("password_file"))
    elif "credential_provider" in given:
        options["credential_provider"] = ImportedProvider(options.pop("username", ""), options["credential_provider"])
