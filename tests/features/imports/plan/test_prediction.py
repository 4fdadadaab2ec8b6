"""A dry run says what the real run would do."""

import pytest

from batchq import App
from tests.features.imports.helpers import load
from tests.support.imports import interrupt, on
from tests.support.servers import free_port

FILE = "id,qty\n1,1\n2,x\n3,1\n"
CORRECTED = FILE.replace("x", "1")


@pytest.mark.parametrize(
    ("text", "flags", "counted", "predicted", "real"),
    [
        (FILE, (), 2, "would resume", "0 jobs enqueued"),
        (CORRECTED, (), 3, "would correct", "1 jobs enqueued"),
        (CORRECTED + "4,1\n", (), 4, "otherwise enqueue every row", "4 jobs enqueued"),
        (FILE, ("--priority", "1"), 2, "would refuse", "the options have changed"),
        (FILE, ("--restart",), 2, "", "2 jobs enqueued"),
        (FILE + "4,1\n", ("--only-changed",), 1, "", "1 jobs enqueued"),
        ("id,qty\n7,1\n8,1\n", (), 2, "", "2 jobs enqueued"),
    ],
    ids=["same", "corrected", "corrected and longer", "other options", "restart", "changed rows", "new data"],
)
def test_dry_run_predicts_the_real_run(spool, text, flags, counted, predicted, real):
    flags = ("--state-dir", "state", *flags)
    load(spool, FILE, *flags[:2])
    before = {path: path.read_bytes() for path in (spool.folder / "state").iterdir()}
    dry = load(spool, text, "--dry-run", *flags).ended(int("x" in text), predicted)
    assert f"{counted} jobs would be enqueued" in dry.out
    assert ("a real run" in dry.err) == bool(predicted)
    assert {path: path.read_bytes() for path in (spool.folder / "state").iterdir()} == before
    done = load(spool, text, *flags)
    assert real in done.out + done.err


def test_interrupted_and_cancelled_imports_are_predicted(place):
    with on("moved", interrupt):
        load(place, CORRECTED).ended(130)
    load(place, CORRECTED, "--dry-run").ended(0, "would resume the last import")
    place.run("imports", place.jobs()[0].batch, "--cancel").ended(0)
    load(place, CORRECTED, "--dry-run").ended(0, "would refuse the file: This import was cancelled")
    load(place, CORRECTED).ended(2, "This import was cancelled")


def test_dry_run_needs_no_store_and_creates_none(tmp_path):
    (path := tmp_path / "a.csv").write_text(FILE)
    spool = str(tmp_path / "spool")
    with App(spool=spool) as app:
        assert app.import_file(path, "load", dry_run=True).summary.prediction == ""
    with App(f"redis://127.0.0.1:{free_port()}", spool=spool, enqueue_timeout="100ms") as app:
        summary = app.import_file(path, "load", dry_run=True).summary
    assert summary.counts.enqueued == 3
    assert "the store is unavailable" in summary.prediction
    assert list(tmp_path.iterdir()) == [path]


def test_predicted_refusal_is_not_contradicted(spool):
    load(spool, CORRECTED, "--only-changed")
    spool.run("imports", spool.jobs()[0].batch, "--cancel").ended(0)
    dry = load(spool, CORRECTED, "--only-changed", "--dry-run").ended(0, "would refuse")
    assert "was imported before" not in dry.err
