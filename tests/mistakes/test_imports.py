"""An import tells the programmer of mistakes, and not the person who uploaded the file."""

from datetime import date

import pytest

from batchq import App, Middleware
from tests.support.logs import reasons

TASKS = """
from batchq import App
app = App()
@app.job
def order(refund: bool, boxes: int): ...
@app.job(queue="partner")
def publish(batch): ...
"""


def test_the_command_warns_first_and_in_its_summary(run, here):
    (here / "tasks.py").write_text(TASKS)
    (here / "orders.csv").write_text("refund,boxes\nfalse,12\n")
    command = ("import", "orders.csv", "--job", "order", "--app", "tasks:app")
    assert "warning" not in run(*command, "--dry-run", "--types", "handler").err
    run(*command, "--dry-run", "--on-complete", "publish").ended(0, "--types handler", "declares the queue partner")
    first, *_, last = run(*command).ended(0).err.splitlines()
    assert first == last
    assert "order receives refund as str instead of bool, boxes as str instead of int." in first


@pytest.mark.parametrize(
    ("name", "content", "annotation", "types", "validate", "value"),
    [
        ("rows.csv", "cell\nfalse\n", bool, "handler", False, False),
        ("rows.ndjson", '{"cell": "12"}\n', int, "handler", False, 12),
        ("rows.csv", "cell\n2030-01-31\n", date | None, "handler", True, date(2030, 1, 31)),
        ("rows.csv", "cell\n[1]\n", tuple[int], "cell:json", True, (1,)),
    ],
)
def test_the_remedy_gives_the_annotated_type(tmp_path, caplog, name, content, annotation, types, validate, value):
    app, seen, path = App(spool=str(tmp_path / "spool")), [], tmp_path / name
    path.write_text(content)

    def load(cell: annotation):
        seen.append(cell)

    with app.testing(inline=True):
        assert app.import_file(path, app.job(load), dry_run=True).warnings == []
        app.import_file(path, app.job(name="corrected", validate=validate)(load), types=types)
    [why] = reasons(caplog, "wrong_type")
    assert (f"--types {types}" in why, "validate=True" in why, seen) == (True, validate, [value])


@pytest.mark.parametrize(("applies", "metadata", "warnings"), [(True, None, 1), (True, {}, 0), (False, None, 0)])
def test_a_skipped_enqueue_hook_is_reported(tmp_path, caplog, applies, metadata, warnings):
    class Tenants(Middleware):
        applies_to_stored_schedules = applies

        def before_enqueue(self, job):
            job.metadata["tenant"] = "acme"

    app, path = App(spool=str(tmp_path / "spool")), tmp_path / "rows.csv"
    app.add_middleware(Tenants())
    path.write_text("cell\n1\n")
    with app.testing():
        assert app.import_file(path, "load", metadata=metadata).warnings == []
    assert len(reasons(caplog, "metadata_missing")) == warnings
