"""A worker reads a handler's annotations during its first job, where a timeout or a cancellation can arrive."""

from decimal import Decimal

import pytest

from batchq import App
from batchq.core.checks.type_check import TypeCheck
from batchq.errors import JobCancelled, JobTimeout

#: What the next evaluations of the annotation raise. None lets one pass.
upcoming = []


def money():
    if upcoming and (error := upcoming.pop(0)):
        raise error
    return Decimal


def restored(spec, registry):
    return list(spec.types.beyond_json) == ["amount"]


def cell_converter(spec, registry):
    return spec.types.cell_converter("amount")


@pytest.mark.parametrize("interrupt", [JobTimeout, JobCancelled])
@pytest.mark.parametrize(("use", "passes"), [(restored, 0), (restored, 1), (cell_converter, 0), (TypeCheck, 0)])
def test_interrupt_is_not_taken_for_an_annotation_that_fails(interrupt, use, passes):
    app = App()

    @app.job
    def charge(amount: "money()"): ...  # noqa: UP037

    spec = app.registry.get("charge")
    upcoming[:] = [*[None] * passes, interrupt("stopped")]
    with pytest.raises(interrupt):
        use(spec, app.registry)
    assert restored(spec, app.registry)
