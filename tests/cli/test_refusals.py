"""Commands refuse an action that has nothing to act on."""

import pytest
from click.testing import CliRunner

from batchq import App
from batchq.cli.exits import Failed
from batchq.cli.imports import imports
from batchq.cli.workflows import workflow


@pytest.mark.parametrize("verb", ["resume", "cancel"])
def test_completed_workflow_cannot_be_changed(url, verb):
    with App(url) as app, app.workflow("empty") as flow:
        pass
    done = CliRunner().invoke(workflow, [flow.id, f"--{verb}", "--url", url])
    assert isinstance(done.exception, Failed)
    assert f"Workflow {flow.id} is completed and has no steps to {verb}." in done.output


@pytest.mark.parametrize("options", [["--cancel"], ["--json", "--follow"], ["--failed", "failed.csv"]])
def test_action_on_an_import_needs_its_id(url, options):
    done = CliRunner().invoke(imports, [*options, "--url", url])
    assert done.exit_code == 2
    assert "Name the import" in done.output
