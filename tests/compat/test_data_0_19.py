"""The current code continues the work that needs 0.19.0 or later (see `scenario_0_19`)."""

import pytest

from batchq import ConfigError

from .scenario_0_19 import FILES, MEASURE, START
from .snapshot import recorded, restore
from .variants import oldest_in_gate


@pytest.fixture(params=oldest_in_gate(recorded("0_19")), autouse=True)
def released(request, deployment, server):
    return restore(f"{request.param}-{'redis' if server else 'spool'}-0_19", deployment, server and server.client)


def test_held_job_runs_and_zones_and_names_are_kept(deployment, app):
    app.ref("plan").signal("go", None)
    deployment.cli(*START, "held,zoned,named")
    assert sorted(deployment.runs()) == ["charge 9 0 0", "held", "plan 9 Europe/Berlin", "remind 9 Europe/Berlin"]
    assert "was sent as 'fee'" in app.get("moved").errors[0]["error"]


def test_parked_job_runs_once_its_handler_fits(deployment):
    deployment.env["FIRST_DEPLOYMENT"] = "1"
    deployment.cli(*START, "named")
    assert sorted(deployment.runs()) == ["charge 7 5", "charge 8 5", "charge 9 0"]


@pytest.mark.gate
def test_ids_stay_taken(app):
    assert not app.enqueue("record", ["again"], queue="zoned", job_id="completed").created
    with pytest.raises(ConfigError, match="another handler"):
        app.enqueue("remind", queue="zoned", job_id="completed")
    with pytest.raises(ConfigError, match="cancelled"):
        app.enqueue("record", ["again"], queue="zoned", job_id="cancelled")


def test_map_computes_only_the_result_whose_file_has_changed(deployment):
    (deployment.folder / "by-moved.csv").unlink()
    (deployment.folder / "by-edited.csv").write_text("4444")
    assert deployment.python("-c", MEASURE, *FILES) == "1 2 4\n"
