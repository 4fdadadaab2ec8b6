"""Credential providers for passwords that change. redis-py calls them for every new connection."""

import pkgutil
from pathlib import Path

import redis
from redis.credentials import CredentialProvider

from batchq.errors import ConfigError

Credentials = tuple[str] | tuple[str, str]


class PasswordFile(CredentialProvider):
    def __init__(self, username: str, path: str) -> None:
        self._username = username
        self._path = Path(path).absolute()

    def get_credentials(self) -> Credentials:
        try:
            password = self._path.read_text(encoding="utf-8").rstrip("\r\n")
        except OSError as error:
            # The file may be missing only while it is being replaced, so the call is retried.
            raise redis.ConnectionError(f"cannot read password_file {self._path}: {error.strerror}") from error
        except UnicodeError:
            raise ConfigError(f"url: password_file {self._path} is not UTF-8 text") from None
        return (self._username, password) if self._username else (password,)


class ImportedProvider(CredentialProvider):
    """Calls `module:name`, which is a redis-py CredentialProvider instance or a function.

    The name is resolved on connect, because it may be defined in the module that is still creating the app.
    """

    def __init__(self, username: str, name: str) -> None:
        self._username = username
        self._name = name

    def get_credentials(self) -> Credentials:
        try:
            provider = pkgutil.resolve_name(self._name)
        except (ImportError, AttributeError, ValueError) as error:
            raise ConfigError(f"url: cannot import credential_provider {self._name}: {error}") from error
        function = getattr(provider, "get_credentials", provider)
        if isinstance(provider, type) or not callable(function):
            raise ConfigError(f"url: credential_provider {self._name} must be a function or a provider instance")
        try:
            credentials = function()
        except Exception as error:
            raise redis.ConnectionError(f"credential_provider {self._name} failed: {error!r}") from error
        match credentials:
            case str(password) | [str(password)]:
                return (self._username, password) if self._username else (password,)
            case [str(username), str(password)]:
                return username, password
        raise ConfigError(f"url: credential_provider {self._name} must return a password or (username, password)")
