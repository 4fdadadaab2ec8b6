"""Checks the URL of a table's database, and writes it for libpq."""

import re
from typing import Any
from urllib.parse import quote, urlencode

from batchq.errors import ConfigError

#: A password with one of these mistakes would be quoted in the driver's error.
_UNESCAPED_PASSWORD = re.compile(r"%(?![0-9a-fA-F]{2})|@.*@|://[^@]*:[^@?]*/[^?]*@")


def checked_url(url: Any) -> str:
    if url is None:
        return ""
    if hasattr(url, "render_as_string"):
        url = _text_of(url)
    scheme = re.match(r"postgres(ql)?(\+\w+)?://", url) if isinstance(url, str) else None
    if scheme is None:
        raise ConfigError(
            "tables.register: url must be the URL of a PostgreSQL database, such as engine.url. "
            "For another database, write a batch handler."
        )
    if _UNESCAPED_PASSWORD.search(url):
        raise ConfigError("tables.register: in the URL's password, write % as %25, @ as %40 and / as %2F.")
    return "postgresql://" + str(url[scheme.end() :]).replace(" ", "%20")


def _text_of(url: Any) -> str:
    """Take a SQLAlchemy URL, whose own text has + for a space in the query. libpq does not decode that."""
    query = dict(url.query)
    for name, value in query.items():
        if not isinstance(value, str):
            raise ConfigError(
                f"tables.register: the URL repeats {name}, of which libpq would use only the last. "
                "Pass a URL as text, with several hosts as in postgresql://one:5432,two:5432/shop."
            )
    if "ssl" in query:
        # This is asyncpg's name for it.
        query["sslmode"] = query.pop("ssl")
    text = str(url.set(query={}).render_as_string(hide_password=False))
    return f"{text}?{urlencode(query, quote_via=quote)}" if query else text
