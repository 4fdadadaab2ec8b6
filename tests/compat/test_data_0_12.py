"""The current code continues the data that only 0.12.0 and later write (see `scenario_0_12`)."""

import pytest

from batchq.job import Completed

from .scenario_0_11 import WORKER, admit
from .scenario_0_12 import BURST, LOCK
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_12")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_12", deployment, server and server.client)


@pytest.mark.gate
def test_pace_with_a_setback_still_applies(app, released):
    assert app.limits("woken")[0].pace == released["pace"]


@pytest.mark.gate
def test_released_job_keeps_its_place_at_its_limiter(app):
    for label in "abcd":
        [claim] = admit(app.store, "locked", LOCK)
        assert claim.id == label
        app.store.acknowledge("locked", WORKER, [Completed(claim)])


def test_steps_and_results_keep_their_classes(deployment, released):
    if released["dump"]:
        (deployment.folder / "dump.ndjson").write_text(released["dump"])
        deployment.cli("spool", "load", "dump.ndjson", "--spool", "loaded")
        deployment.env["BATCHQ_URL"] = f"spool:{deployment.folder / 'loaded'}"
    program = "from tasks_0_12 import app; app.ref('branch').signal('go'); print(repr(app.ref('price').result()))"
    assert deployment.python("-c", program) == "Decimal('12.50')\n"
    deployment.cli(*BURST, "typed")
    assert deployment.runs() == ["event-True"]
