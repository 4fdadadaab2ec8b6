"""The documentation's code blocks run, and its reference pages match the code."""

import ast
import contextlib
import io
import json
import re
import shlex
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
import pytest
import redis

import batchq
from batchq.cli.group import cli
from batchq.core.formats.states import TOTALS
from tests.docs.pages import DOCS, PAGES, ROOT, blocks, commands
from tests.docs.reader import Page, Reader, skipped_blocks
from tests.support.commands import Run
from tests.support.dependencies import require
from tests.support.receiver import Receiver
from tests.support.servers import Servers, flavours, free_port
from tests.support.waiting import until

APP = """
from batchq import App, Dead

app = App()


@app.job(queue="orders")
def load(**row): ...


@app.job(queue="events")
def on_event(**event):
    raise Dead("not today")
"""

RECEIPTS = """
from batchq import App, Dead

app = App()


@app.job
def send_receipt(to):
    if "@" not in to:
        raise Dead("invalid address")
"""

TEXT_SUFFIXES = {".py", ".lua", ".html", ".md", ".yaml", ".service"}

ONE_JOB = "import batchq\nwith batchq.App() as app: app.enqueue('deliver')"


#: The setup of each page that needs any.
SETUPS = {
    "README.md": Page(shows_pool=True),
    "index.md": Page(shows_pool=True),
    "jobs.md": Page(pools={"tasks:app": "tasks.py"}),
    "migrating.md": Page(
        files={block.title: block.text for block in blocks(DOCS / "webhooks.md") if block.title == "receiver.py"},
        clicks=("Failures", "FileNotFoundError", "Workflows", "sales"),
    ),
    "batches.md": Page(given="rows = [{'n': 1}, {'n': 2}]\nmore = [{'n': 3}]", pools={"tasks:app": "tasks.py"}),
    "celery.md": Page(pools={"shop:app": "shop.py"}, after_jobs=("batchq dead",)),
    "workflows.md": Page(pools={"tasks:app": "tasks.py"}),
    "uploads.md": Page(pools={"app:app": "app.py"}),
    "tutorial.md": Page(clicks=("Failures",)),
    "configuration.md": Page(files={"tasks.py": APP}),
    "metrics.md": Page(files={"tasks.py": APP}),
    "dashboard.md": Page(given=ONE_JOB, clicks=("Failures",)),
    "deploy.md": Page(files={"tasks.py": APP}),
    "operating.md": Page(
        files={"tasks.py": RECEIPTS},
        pools={"tasks:app": "tasks.py"},
        after_jobs=("batchq requeue receipt", "batchq jobs --by handler"),
    ),
}


def name_of(page: Path) -> str:
    return str(page.relative_to(ROOT if page.name == "README.md" else DOCS))


#: These pages have their own tests.
TESTED_APART = ("django.md", "recipes.md", "import.md", "import-database.md", "feeds.md", "scaling.md", "production.md")
#: The other pages that show code or commands.
RUNNABLE_PAGES = [page for page in PAGES if page.name not in TESTED_APART and any(blocks(page, "python", "sh"))]


@pytest.fixture
def server(servers: Servers) -> Iterator[str]:
    """Yield the URL of an empty Redis database for the pages."""
    url = f"{servers.get(flavours()[0]).url.removesuffix('/0')}/9"
    with redis.Redis.from_url(url) as client:
        client.flushdb()
        yield url
        client.flushdb()


@pytest.mark.process
@pytest.mark.filterwarnings("ignore:.*these columns are ignored")  # uploads.md shows this warning
@pytest.mark.parametrize("page", RUNNABLE_PAGES, ids=name_of)
def test_page_code_blocks_run_successfully(
    page: Path, tmp_path: Path, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    require(*{"celery.md": ["celery"], "cpu.md": ["polars"], "outbox.md": ["sqlalchemy"]}.get(page.name, []))
    run_page(page, tmp_path, server, monkeypatch)


@pytest.mark.process
@pytest.mark.parametrize(
    "page", [ROOT / "README.md", pytest.param(DOCS / "cpu.md", marks=pytest.mark.slow)], ids=name_of
)
def test_page_runs_in_an_application_with_databases_and_tracing(page, tmp_path, server, monkeypatch):
    require("polars", "sqlalchemy", "opentelemetry.sdk")
    monkeypatch.setenv("BATCHQ__TEST_APPLICATION", str(tmp_path))
    run_page(page, tmp_path, server, monkeypatch)
    # Python only prints an error in `sitecustomize`.
    assert (tmp_path / "sqlalchemy.db").exists()


def run_page(page: Path, tmp_path: Path, server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    receiver = Receiver()
    (tmp_path / "run").mkdir()
    outage_call = """batchq enqueue greet --args '["Alan"]'"""
    replacements = {
        "https://example.org": receiver.url,
        "redis://127.0.0.1:6379/0": server,
        "127.0.0.1:1": f"127.0.0.1:{free_port()}",
        # This call is meant to fail, so it does not need the tests' patient timeout.
        outage_call: f"BATCHQ_ENQUEUE_TIMEOUT=1s {outage_call}",
        "/run/batchq": str(tmp_path / "run"),
        **{port: str(free_port()) for port in ("8080", "9464")},
    }
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setenv("BATCHQ_SPOOL", str(tmp_path / "var" / "spool"))
    before = set(sys.modules)
    try:
        with Reader(tmp_path, SETUPS.get(name_of(page), Page()), replacements) as reader:
            for block in blocks(page):
                if block.run:
                    reader.read(block)
            CHECKS.get(name_of(page), lambda reader, receiver: None)(reader, receiver)
            reader.finish()
    finally:
        for name in set(sys.modules) - before:
            if str(tmp_path) in str(getattr(sys.modules[name], "__file__", "")):
                del sys.modules[name]
        receiver.close()


def check_tutorial(reader: Reader, receiver: Receiver) -> None:
    """Two jobs die, and the repeated id creates no third one. No job is left behind in the spool."""
    out = reader.outputs
    assert [line.split()[:2] for line in out["batchq dead"].splitlines()[1:3]] == [["1", "send"]] * 2
    assert "requeued 1" in out["batchq requeue --error busy"]
    assert "purged 1" in out['batchq purge --state dead --error "invalid address" --yes']
    assert "ConnectionError" in out["batchq show order-7"]
    assert "invalid address" in out["Failures"]
    reader.type("env -u BATCHQ_URL batchq status --json")
    counts = json.loads(out["env -u BATCHQ_URL batchq status --json"])["queues"]["mail"]["counts"]
    assert not any(counts.values())


def check_jobs(reader: Reader, receiver: Receiver) -> None:
    """The page lists every state, and its hooks run."""
    text = (DOCS / "jobs.md").read_text("utf-8")
    diagram = (DOCS / "images" / "job-states.svg").read_text("utf-8")
    assert [state for state in batchq.State if f"| `{state}` |" not in text or f">{state}<" not in diagram] == []
    app = reader.namespace["app"]
    with contextlib.redirect_stdout(io.StringIO()) as out, app.testing(inline=True):
        reader.namespace["add"].options(max_attempts=1).enqueue(1, None)
        assert "folder" not in reader.namespace
        reader.namespace["create_folder"]()
        reader.namespace["delete_folder"]()
        assert not Path(reader.namespace["folder"].name).exists()
    assert "of add is dead: max_attempts" in out.getvalue()


def check_migration(reader: Reader, receiver: Receiver) -> None:
    """The dashboard leads to the failed job, and requeueing it completes the chord."""
    assert "read_sales" in reader.outputs["Failures"]
    assert "south" in reader.outputs["FileNotFoundError"]
    assert reader.outputs["FileNotFoundError"].count("in read_sales") == 3
    assert "blocked" in reader.outputs["sales"]
    assert reader.outputs["cat report.txt"] == "Sales: 42\n"


def check_batches(reader: Reader, receiver: Receiver) -> None:
    """All three jobs of the batch complete, and the status of a worker has the documented keys."""
    stats = reader.namespace["batch"].progress()
    assert (stats.total, stats.completed) == (3, 3)

    def workers() -> list[dict[str, Any]]:
        reader.type("batchq status --json")
        return list(json.loads(reader.outputs["batchq status --json"])["workers"])

    # This page has a running pool, so its status includes a worker.
    [documented] = json.loads(next(blocks(DOCS / "reference" / "status.md", "json")).text)["workers"]
    assert set(until(workers, "the master has published its worker")[0]) == set(documented)


def check_schedules(reader: Reader, receiver: Receiver) -> None:
    """The stored schedule runs, and is deleted."""
    assert "digest for user 42" in reader.outputs["batchq start --burst"]
    assert reader.namespace["app"].get_schedule("digest:42") is None


def check_flask(reader: Reader, receiver: Receiver) -> None:
    """The commands and the pool use the factory's store, and the handler has an application context."""
    assert "redis://" in reader.outputs["batchq status"]
    assert "mail from shop@example.org to ada@example.org" in reader.outputs["batchq start -n 2 --burst"]


def check_webhooks(reader: Reader, receiver: Receiver) -> None:
    """The first delivery completes, and the other two arrive as they were given."""
    app = reader.namespace["app"]
    [run] = app.runs("evt-3")
    assert (run.handler, run.outcome) == ("deliver", "completed")
    assert "deliver" in reader.outputs["batchq runs --search evt-3"]
    reader.type("batchq start -n 1 --burst")
    assert {got.body for got in receiver.got} == {b'{"event":"paid"}', b"<paid/>"}


def check_operating(reader: Reader, receiver: Receiver) -> None:
    """The job that was enqueued by hand dies, and completes with its corrected argument."""
    reader.type("batchq runs receipt-7 --json")
    runs = map(json.loads, reader.outputs["batchq runs receipt-7 --json"].splitlines())
    assert [(run["outcome"], run["kwargs"]["to"]) for run in runs] == [
        ("completed", "ada@example.org"),
        ("dead", "ada.example.org"),
    ]


CHECKS: dict[str, Callable[[Reader, Receiver], None]] = {
    "webhooks.md": check_webhooks,
    "schedules.md": check_schedules,
    "flask.md": check_flask,
    "operating.md": check_operating,
    "tutorial.md": check_tutorial,
    "jobs.md": check_jobs,
    "migrating.md": check_migration,
    "batches.md": check_batches,
}


def test_only_the_expected_blocks_are_not_run() -> None:
    """These blocks install packages, or need a damaged spool or PostgreSQL."""
    pages = Counter(line.partition(":")[0] for line in skipped_blocks(PAGES))
    assert pages == {"README.md": 2, "tutorial.md": 1, "recovery.md": 1, "outbox.md": 1}


def table_with(heading: str, page: Path) -> dict[str, dict[str, str]]:
    """Return the cells of a page's first table that has this heading, by row and column."""
    text = page.read_text("utf-8").replace("**", "")
    table = next(block for block in text.split("\n\n") if f"| {heading} |" in block)
    head, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    return {name.lower(): dict(zip(head[1:], cells, strict=True)) for name, *cells in rows}


def test_readme_figures_match_the_benchmark_results() -> None:
    peers = table_with("No-op jobs/s", ROOT / "benchmarks" / "results" / "peers.md")
    shown = table_with("No-op jobs/s", ROOT / "README.md")
    shown["batchq"], shown["batchq, spool"] = shown.pop("batchq on redis"), shown.pop("batchq on a spool")
    assert shown == {name: {heading: peers[name][heading] for heading in row} for name, row in shown.items()}


def test_entry_pages_link_to_existing_files() -> None:
    """These pages are read in a checkout, which lacks the pages that MkDocs adds."""
    for page in (*ROOT.glob("*.md"), DOCS / "index.md"):
        for target in re.findall(r"\]\((?!https?:)([^)#]+)", page.read_text("utf-8")):
            assert (page.parent / target).exists(), (page.name, target)


@pytest.mark.gate
def test_messages_and_comments_name_existing_pages() -> None:
    folders = ("batchq", "lua", "spool", "deploy", "examples", "benchmarks")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in TEXT_SUFFIXES]
    ours = [path for path in (*files, *ROOT.glob("*.md")) if ".environments" not in path.parts]
    named = {name for path in ours for name in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text("utf-8"))}
    assert "docs/redis.md" in named
    assert [name for name in named if not (ROOT / name).exists()] == []


def _command_of(words: list[str]) -> tuple[click.Command, list[str]]:
    """Return the command that the words name, and the words after its name."""
    command: click.Command = cli
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        found = command.get_command(click.Context(command), words[0])
        assert found is not None, f"no command {words[0]}"
        command, words = found, words[1:]
    return command, words


def check_options(line: str) -> None:
    """Check that each `batchq` command in the line exists and has the options that it is given."""
    for part in re.split(r"\||&&|;|>|<|\$\(", line):
        words = part.split()
        if "batchq" not in words[:3]:
            continue
        try:
            given = shlex.split(part)
        except ValueError:
            given = words
        command, rest = _command_of(given[given.index("batchq") + 1 :])
        known = {flag for one in command.params for flag in (*one.opts, *one.secondary_opts)} | {
            "--help",
            "-h",
            "--version",
        }
        for word in rest:
            if re.fullmatch(r"--?[a-z][a-z-]*(=.*)?", word):
                assert word.partition("=")[0] in known, f"{part.strip()}: no option {word}"


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_documented_commands_and_options_exist(page: Path) -> None:
    for block in blocks(page, "sh"):
        for line in commands(block):
            check_options(line)
    for inline in re.findall(r"`(batchq [^`]+)`", page.read_text("utf-8")):
        if not re.search(r"[A-Z]{3,}|\.\.\.", inline):
            check_options(inline)


def test_option_check_detects_unknown_options_and_commands() -> None:
    with pytest.raises(AssertionError, match="no option --urll"):
        check_options("x | batchq status --urll y")
    with pytest.raises(AssertionError, match="no command"):
        check_options("batchq stats")


def logged_events() -> dict[str, set[str]]:
    """Map each event that the source code logs to its levels."""
    found: dict[str, set[str]] = defaultdict(set)
    for path in [*(ROOT / "batchq").rglob("*.py"), *(ROOT / "spool").rglob("*.py")]:
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            match node:
                case ast.Call(func=ast.Attribute(ast.Name("log"), "event"), args=[ast.Constant(str(level)), named, *_]):
                    for name in _texts(named):
                        found[name].add(level)
                case ast.Call(func=ast.Attribute(ast.Name("log"), "event"), args=[_, ast.Constant("stack")]):
                    found["stack"] |= {"info", "warning"}
                case ast.Call(func=ast.Name("Mistake"), args=[ast.Constant(str(name)), *_]):
                    found[name].add("warning")
                case ast.Call(func=ast.Name("Outage"), args=[_, ast.Tuple() as pair]):
                    _add_pair(found, pair)
                case ast.arguments(defaults=[*_, ast.Tuple() as pair]) if path.name == "outage.py":
                    _add_pair(found, pair)
                case ast.Assign(targets=[ast.Name("verb")], value=named) if path.name == "master.py":
                    for name in _texts(named):
                        found[name].add("info")
    return found


def _texts(node: ast.AST) -> list[str]:
    return [one.value for one in ast.walk(node) if isinstance(one, ast.Constant) and isinstance(one.value, str)]


def _add_pair(found: dict[str, set[str]], pair: ast.Tuple) -> None:
    begun, ended = _texts(pair)
    found[begun].add("error")
    found[ended].add("warning")


@pytest.mark.gate
def test_log_reference_matches_the_logged_events_and_levels() -> None:
    rows = re.findall(r"^\| (`[\w`, ]+) \| ([\w, ]+) \|", (DOCS / "reference" / "logs.md").read_text("utf-8"), re.M)
    documented = {name: set(levels.split(", ")) for names, levels in rows for name in re.findall(r"\w+", names)}
    assert documented.pop("message") == {"any"}
    assert documented == logged_events()


def test_architecture_names_every_package_and_only_existing_paths() -> None:
    named = set(re.findall(r"`([\w./]+)`", (ROOT / "ARCHITECTURE.md").read_text("utf-8")))
    assert {path.parent.name for path in (ROOT / "batchq").glob("*/__init__.py")} <= named
    assert [name for name in named if "/" in name and not (ROOT / name).exists()] == []


def _keys(value: Any) -> Any:
    return {key: _keys(inner) for key, inner in value.items()} if isinstance(value, dict) else None


def test_status_reference_has_the_same_keys_as_the_real_output(run: Run, url: str) -> None:
    [block] = blocks(DOCS / "reference" / "status.md", "json")
    documented = json.loads(block.text)
    run("enqueue", "deliver").ended(0)
    real = run("status", "--json").ended(0).json
    assert set(documented["queues"]["default"]["totals"]) == set(TOTALS)
    for part in ("store", "queues", "spool"):
        assert _keys(documented[part]) == _keys(real[part])
