"""`batchq imports` shows the progress of imports."""

import pytest

from tests.support.imports import interrupt, on


def test_reports_that_there_are_no_imports(spool):
    assert spool.run("imports").ended(0, "no imports found in").out == ""


@pytest.mark.gate
def test_shows_an_import_as_running_stopped_and_finished(spool, monkeypatch):
    monkeypatch.setattr("batchq.features.imports.stored.state.WRITE_S", 0)
    args = (spool.write("rows.csv", "n,pad\n" + f"1,{'x' * 1000}\n" * 1000), "--job", "load")
    seen = []
    with on("moved", lambda: seen.extend(spool.run("imports", "--json").lines)), on("moved", interrupt):
        spool.imported(*args)
    [running] = seen
    assert (running["state"], running["job"], running["rows"], running["rejected"]) == ("running", "load", 480, 0)
    assert 0 < running["part"] < 1
    assert spool.run("imports", "--json").json["state"] == "stopped"
    spool.imported(*args)
    done = spool.run("imports", "--json").json
    assert (done["state"], done["part"], done["rows"]) == ("finished", 1.0, 1000)
    assert " waiting " in spool.run("imports").ended(0).out
