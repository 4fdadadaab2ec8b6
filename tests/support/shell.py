"""Keeps the developer's shell away from the tests and the programs that they start."""

import os
import re

#: Settings of batchq and of the libraries that the tests use. Two underscores mark the tests' own variables.
_SETTINGS = re.compile(
    r"(?i:BATCHQ_(?!_).*|.*_proxy)|(CELERY|DJANGO|OTEL|SENTRY)_.*|PG[A-Z_]+|DATABASE_URL|(NO|FORCE)_COLOR|COLUMNS|LINES"
)


def clear_settings():
    for name in list(os.environ):
        if _SETTINGS.fullmatch(name):
            del os.environ[name]
    # Without any such variable, Python uses the system's proxies on macOS.
    os.environ["no_proxy"] = "*"
