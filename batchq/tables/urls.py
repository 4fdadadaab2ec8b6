"""Checks the URL of a table's database, and writes it for libpq."""

import re
from typing import Any

from batchq.errors import ConfigError

#: A password with one of these mistakes would be quoted in the driver's error.
_UNESCAPED_PASSWORD = re.compile(r"%(?![0-9a-fA-F]{2})|@.*@|://[^@]*:[^@?]*/[^?]*@")


def checked_url(url: Any) -> str:
    if url is None:
        return ""
    if hasattr(url, "render_as_string"):
        url = url.render_as_string(hide_password=False)
    scheme = re.match(r"postgres(ql)?(\+\w+)?://", url) if isinstance(url, str) else None
    if scheme is None:
        raise ConfigError(
            "tables.register: url must be the URL of a PostgreSQL database, such as engine.url. "
            "For another database, write a batch handler."
        )
    if _UNESCAPED_PASSWORD.search(url):
        raise ConfigError("tables.register: in the URL's password, write % as %25, @ as %40 and / as %2F.")
    return "postgresql://" + str(url[scheme.end() :]).replace(" ", "%20")
