"""An import tells the programmer of mistakes, and not the person who uploaded the file."""

import re

import pytest

from batchq import App, Middleware
from tests.support.logs import reasons

TASKS = """
from batchq import App
app = App()
@app.job(validate=False)
def order(refund: bool, boxes: int): ...
"""


def test_the_command_warns_first_and_in_its_summary(run, here):
    (here / "tasks.py").write_text(TASKS)
    (here / "orders.csv").write_text("refund,boxes\nfalse,12\n")
    command = ("import", "orders.csv", "--job", "order", "--app", "tasks:app")
    assert "warning" not in run(*command, "--dry-run", "--types", "handler").err
    first, *_, last = run(*command).ended(0).err.splitlines()
    assert first == last
    assert "order receives refund as str instead of bool, boxes as str instead of int." in first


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


@pytest.fixture
def command(spool, monkeypatch):
    """Run commands in this process, each with a new app that has a handler and an enqueue hook."""

    class Tenants(Middleware):
        def before_enqueue(self, job):
            raise LookupError("there is no request")

    def load_app(spec):
        app = App()
        app.add_middleware(Tenants())

        @app.job
        def order(number: str, refund: bool): ...

        return app

    monkeypatch.setattr("batchq.cli.params.load_app", load_app)
    spool.write("orders.csv", "number,refund\na,false\n")
    return lambda *args: spool.run("import", *args, "--job", "order", BATCHQ_APP="tasks:app")


@pytest.mark.parametrize("flags", [[], ["--only-changed"], ["--id", "number"]])
def test_the_advice_for_a_repeated_import_runs_its_rows_again(command, flags):
    same = ("orders.csv", "--metadata", "{}", "--types", "handler", "--json")
    command(*same, *flags).ended(0)
    advice = command(*same, *flags).ended(0, "was imported before").err
    kept = [flag for flag in flags if f"instead of {flag}" not in advice]
    added = " ".join(re.findall(r"--restart|--id-prefix", advice)).replace("-prefix", "-prefix new-")
    assert command(*same, *kept, *added.split()).ended(0).lines[-1]["enqueued"] == 1


def test_the_advice_for_repeated_envelopes_runs_their_jobs_again(spool):
    same = ("import", spool.write("a.ndjson", '{"id": "a", "job": "load"}\n'), "--envelope", "--json")
    spool.run(*same).ended(0)
    advice = spool.run(*same).ended(0, "was imported before").err
    assert spool.run(*same, *re.findall(r"--[\w-]+", advice)).ended(0).lines[-1]["enqueued"] == 1


@pytest.mark.parametrize(
    ("flags", "warns"),
    [([], True), (["--dry-run"], True), (["--metadata", "{}"], False), (["--no-check"], False)],
)
def test_the_command_reports_a_skipped_enqueue_hook(command, flags, warns):
    said = command("orders.csv", *flags).ended(0).err
    assert ("Tenants.before_enqueue" in said, "--metadata" in said) == (warns, warns)


def test_a_table_of_failed_rows_keeps_its_metadata_without_a_warning(command, spool):
    spool.write("orders.csv", "number,refund\na,false\nb,perhaps\n")
    command("orders.csv", "--types", "handler", "--metadata", '{"tenant": "acme"}', "--failed", "failed.csv")
    spool.write("failed.csv", (spool.folder / "failed.csv").read_bytes().replace(b"perhaps", b"true"))
    assert "warning" not in command("failed.csv", "--types", "handler").ended(0).err
    assert [job.metadata["tenant"] for job in spool.jobs()] == ["acme", "acme"]


def test_unnamed_columns_are_refused_with_a_remedy(command, spool):
    spool.write("orders.csv", "number,refund,\n1,false,check\n")
    command("orders.csv").ended(2, "column 3 has no name", "--ignore-extra")
    command("orders.csv", "--ignore-extra").ended(0)


def test_a_correction_prints_each_warning_once(command, spool):
    for refund in "perhaps", "true":
        spool.write("orders.csv", f"number,refund,\n1,false,check\n2,{refund},\n")
        said = command("orders.csv", "--types", "handler", "--ignore-extra").err
        assert said.count("without a name are ignored") == 1
    assert "corrects the failed rows" in said
