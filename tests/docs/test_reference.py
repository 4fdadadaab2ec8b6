"""The generated reference pages are current and complete."""

import asyncio
import importlib.util
import re
import subprocess
import sys

import pytest

import batchq
from batchq.cli.group import COMMANDS
from batchq.core.settings import config
from tests.docs.pages import DOCS, ROOT
from tests.support.commands import environment
from tests.support.dependencies import unavailable


def page(name):
    return (DOCS / "reference" / name).read_text("utf-8")


def api_text():
    return "".join(path.read_text("utf-8") for path in sorted((DOCS / "reference" / "api").glob("*.md")))


@pytest.fixture
def generator():
    if importlib.util.find_spec("griffe") is None:
        unavailable("griffe is not installed; run pip install -e '.[dev]'")
    return importlib.import_module("docs.tools.reference")


@pytest.mark.gate
def test_generated_pages_are_current(generator):
    stale = [path.name for path, text in generator.pages().items() if path.read_text("utf-8") != text]
    assert not stale, "Run `make reference`, and commit the result."


@pytest.mark.process
def test_commands_and_settings_do_not_depend_on_the_machine(generator, tmp_path):
    code = """
import os
os.cpu_count = os.process_cpu_count = lambda: 77
os.sched_getaffinity = lambda pid: set(range(77))
from docs.tools.reference import commands_page, settings_page
print(commands_page() + settings_page(), end="")
"""
    env = environment(COLUMNS="40", HOME=str(tmp_path), BATCHQ_LEASE="1m", BATCHQ_SPOOL=str(tmp_path), TZ="Asia/Tokyo")
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=env, capture_output=True, text=True, check=True)
    assert done.stdout == generator.commands_page() + generator.settings_page()


def test_api_pages_have_every_public_name():
    missing = set(batchq.__all__) - {"__version__", *re.findall(r"^## (\w+)$", api_text(), re.M)}
    assert not missing, "Add these names to docs/tools/reference/api_outline.py, and run `make reference`."


def test_api_pages_show_signatures_inherited_methods_and_field_comments():
    text = api_text()
    assert "def enqueue_at(at: datetime, /, *args: P.args, **kwargs: P.kwargs) -> JobRef[R]" in text
    assert "\n## App.save_schedule\n" in text
    assert "The async form is `asave_schedule`." in text
    assert "- `attempt` (`int`): The attempt number" in text
    assert "build_deferred" not in text


def test_each_method_is_described_once_on_the_page_of_its_subject():
    methods = re.findall(r"^##+ (\w+\.\w+)$", api_text(), re.M)
    assert len(methods) == len(set(methods))
    assert "\n## App.schedule\n" in page("api/schedules.md")
    assert "\n### App.never_create_spool\n" in page("api/app.md")
    assert re.findall(r"^##+ (\w+\.\w+)$", page("api/jobs.md"), re.M)[:2] == ["App.job", "Call.enqueue"]


def test_everyday_calls_work():
    app = batchq.App()
    names = vars(batchq) | {"app": app, "to": "ada@example.org", "addresses": ["bo@example.org", "cy@example.org"]}
    names["send"] = app.job(name="send", result=True)(lambda to: eval(job_id, names))
    names["report"] = app.job(name="report")(lambda: None)
    rows = re.findall(r"^\| \[.*?\) \| (.*) \|$", page("api.md").partition("## Subjects")[0], re.M)
    codes = [code for row in rows for code in re.findall(r"`([^`]+)`", row) if code != "result=True"]
    *calls, own_test = codes
    [job_id] = [code for code in calls if code.startswith("current_job")]
    calls.remove(job_id)
    exec(f"{own_test} pass", names)
    with app.testing() as jobs:
        for number, code in enumerate(calls):
            if code.startswith("raise "):
                with pytest.raises((batchq.Dead, batchq.Retry)):
                    exec(code, names)
            elif code.startswith("await "):
                asyncio.run(eval(code.removeprefix("await "), names))
            elif code.startswith("@app.job"):
                exec(f"{code}\ndef handler_{number}(): ...", names)
            else:
                exec(code, names)
            jobs.run_pending()
        assert names["ref"].result() == names["ref"].id
        counts = app.stats()["queues"]["default"]["counts"]
        assert (counts["completed"], counts["delayed"], len(app.registry.schedules)) == (5, 1, 1)


def test_settings_page_has_every_setting():
    text = page("settings.md")
    assert [key for key in (*config.rules(), *config.ALIASES) if f"`{key}`" not in text] == []
    assert "| `lease` | `--lease` | `15s` |" in text


def test_command_page_has_every_command_with_its_complete_help():
    text = page("cli.md")
    assert set(COMMANDS) <= set(re.findall(r"^## batchq (\S+)$", text, re.M))
    assert "## batchq spool forward" in text
    assert "--herd N" in text
    assert text.count("Only jobs in this sequence.") == 1
    assert "`--sequence`" in text.partition("## batchq purge")[2].partition("\n## ")[0]
