"""Tools such as pydantic and typeguard read the annotations of batchq's generic classes at run time."""

import inspect
from typing import get_type_hints

import pytest

from batchq import BoundCall, Handler, JobRef, Step


@pytest.mark.parametrize(
    "method", [Handler.enqueue, Handler.aenqueue, Handler.bind, Handler.__call__, JobRef.result, Step.result]
)
def test_annotations_of_a_method_are_resolved(method):
    assert "return" in get_type_hints(method)


@pytest.mark.parametrize("kind", [BoundCall, Handler, JobRef, Step])
def test_every_method_has_a_signature(kind):
    assert all(inspect.signature(method) for _, method in inspect.getmembers(kind, inspect.isfunction))
