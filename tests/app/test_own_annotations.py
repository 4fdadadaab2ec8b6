"""Tools such as pydantic and typeguard read the annotations of batchq's generic classes at run time."""

import inspect
import pkgutil
from itertools import chain
from typing import get_type_hints

import pytest

import batchq
from batchq import BoundCall, Handler, JobRef, Step, pytest_plugin
from tests.support.dependencies import require


@pytest.mark.parametrize(
    "method", [Handler.enqueue, Handler.aenqueue, Handler.bind, Handler.__call__, JobRef.result, Step.result]
)
def test_annotations_of_a_method_are_resolved(method):
    assert "return" in get_type_hints(method)


@pytest.mark.parametrize("kind", [BoundCall, Handler, JobRef, Step])
def test_every_method_has_a_signature(kind):
    assert all(inspect.signature(method) for _, method in inspect.getmembers(kind, inspect.isfunction))


@pytest.mark.parametrize("fixture", [pytest_plugin.batchq_app, pytest_plugin.batchq_jobs], ids=["app", "jobs"])
def test_every_fixture_has_a_signature(fixture):
    """pytest 8.3 evaluates their annotations in every project, and would not start."""
    assert "request" in inspect.signature(fixture).parameters


def functions_of(kind):
    for base in kind.__mro__:
        members = vars(base) if base.__module__.startswith("batchq") else {}
        for name, member in members.items():
            function = getattr(member, "fget", None) or getattr(member, "__func__", member)
            if inspect.isfunction(function) and (name.endswith("__") or not name.startswith("_")):
                yield function


@pytest.mark.gate
def test_every_public_name_has_a_signature_and_annotations():
    """A module needs `from __future__ import annotations` if these name something that only type checkers import."""
    require("aiohttp", "celery", "django", "griffe", "sqlalchemy")
    from docs.tools.reference.api_outline import SUBJECTS, Entry

    paths = {entry.path for one in SUBJECTS.values() for entry in one.entries if isinstance(entry, Entry)}
    public = [pkgutil.resolve_name(f"batchq.{path}") for path in paths | set(batchq.__all__)]
    classes = list(filter(inspect.isclass, public))
    functions = [*filter(inspect.isfunction, public), *chain.from_iterable(map(functions_of, classes))]
    assert len(list(map(inspect.signature, functions))) > 500
    assert any(list(map(inspect.get_annotations, classes)))
