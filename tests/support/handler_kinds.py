"""Registers one function as each kind of handler."""

import functools

import pytest

every_kind = pytest.mark.parametrize("kind", ["sync", "async", "wrapped async", "batch", "async batch"])


def decorated(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def register(app, kind, function, **options):
    def batch(jobs):
        return [function(*job.args, **job.kwargs) for job in jobs]

    handler = inner = batch if "batch" in kind else function
    if "batch" in kind:
        options = {"batch": 1, "signature": function} | options
    if "async" in kind:

        @functools.wraps(inner)
        async def handler(*args, **kwargs):
            return inner(*args, **kwargs)

    return app.job(name="work", result=True, **options)(decorated(handler) if "wrapped" in kind else handler)
