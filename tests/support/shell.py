"""Keeps the developer's shell away from the tests and the programs that they start."""

import json
import os
import re
import urllib.request

#: Settings of batchq and of the libraries that the tests use. Two underscores mark the tests' own variables.
_SETTINGS = re.compile(
    r"(?i:BATCHQ_(?!_).*|.*_proxy)|(CELERY|DJANGO|OTEL|SENTRY)_.*|PG[A-Z_]+|DATABASE_URL|DYNO"
    r"|(NO|FORCE)_COLOR|COLUMNS|LINES"
)

#: Holds the shell's proxy for the tests that download something.
DOWNLOAD_PROXY = "BATCHQ__TEST_DOWNLOADS"


def for_downloads():
    """Return the variables with which a program reaches the internet."""
    return json.loads(os.environ[DOWNLOAD_PROXY])


def clear_settings():
    proxies = urllib.request.getproxies_environment()
    os.environ.setdefault(
        DOWNLOAD_PROXY, json.dumps({f"{name}_proxy": proxies.get(name, "") for name in ("https", "no")})
    )
    for name in list(os.environ):
        if _SETTINGS.fullmatch(name):
            del os.environ[name]
    # Without any such variable, Python uses the system's proxies on macOS.
    os.environ["no_proxy"] = "*"
