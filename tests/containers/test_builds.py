"""The Dockerfile builds each kind of project, and never one with the unrelated package named batchq."""

import functools
import json
import os
import threading
import zipfile
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.containers.engine import ROOT, STATE, build, copy_batchq, copy_project, run, until

SAMPLE = ROOT / "tests/containers/project"
PROJECT = """\
[project]
name = "shop"
version = "1"
requires-python = ">=3.14"
dependencies = [{}]

[tool.batchq]
app = "app.tasks:app"
"""


@pytest.fixture
def project(tmp_path):
    """The sample project, without its pyproject.toml."""
    folder = copy_project(SAMPLE, tmp_path / "shop")
    (folder / "pyproject.toml").unlink()
    return folder


@pytest.fixture
def repository(tmp_path):
    """The URL of a git repository that holds batchq."""
    copy_batchq(folder := tmp_path / "repository")
    git = "git", "-C", folder, "-c", "user.name=test", "-c", "user.email=test@example.org"
    for command in ("init", "add .", "commit -m batchq", "update-server-info"):
        run(*git, *command.split())
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"git+http://127.0.0.1:{server.server_port}/.git"
        server.shutdown()


def uv(folder, *words):
    run("uv", *words, cwd=folder, env={key: value for key, value in os.environ.items() if key != "VIRTUAL_ENV"})


def assert_runs_a_job(host, tag):
    pool = host.pool(host.volume(), image=tag, network="none", processes=1)
    pool.enqueue("nap", "a")
    pool.wait_for("job_ended", name="a")
    return pool


def add_unrelated_package(folder, version):
    """Write a wheel named batchq to the folder `wheels`. It has a command of the same name."""
    (folder / "wheels").mkdir()
    info = f"batchq-{version}.dist-info"
    with zipfile.ZipFile(folder / f"wheels/batchq-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr("batchq/__init__.py", "")
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: batchq\nVersion: {version}\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/entry_points.txt", "[console_scripts]\nbatchq = batchq.cli:main\n")
        wheel.writestr(f"{info}/RECORD", "")


def failed_build(folder, tag):
    """Return the output of a build that must fail with the remedy."""
    done = build(folder, tag, check=False)
    assert done.returncode
    # An engine also prints the instructions, which contain the remedy.
    lines = [line for line in done.text.splitlines() if "REMEDY" not in line and "RUN " not in line]
    assert any("must depend on batchq by URL or path" in line for line in lines), done.text
    return done.text


@pytest.mark.parametrize(
    ("name", "migrate", "command"),
    [
        ("django", "python manage.py migrate", "python manage.py batchq"),
        ("flask", "flask db upgrade", "batchq"),
        ("fastapi", "alembic upgrade head", "batchq"),
    ],
    ids=["django", "flask", "fastapi"],
)
def test_example_with_a_requirements_file_runs_a_job(host, tag, tmp_path, name, migrate, command):
    folder = copy_project(ROOT / f"examples/{name}_project", tmp_path / "shop")
    copy_batchq(folder / "vendor/batchq")
    # The final image has no /build, so even an editable requirement must be copied.
    with (folder / "requirements.txt").open("a") as file:
        file.write("-e ./vendor/batchq[webhooks]\n")
    build(folder, tag)
    script = f"{migrate} && exec {command} start"
    flags = f"--env-file={folder / '.env'}"
    pool = host.pool(flags, image=tag, command=["sh", "-c", script], url=host.redis().url, processes=1)
    assert pool.execute("test", "-e", ".env", check=False).returncode == 1
    # The handler looks for this order in the database, and ends without an error.
    pool.execute(*command.split(), "enqueue", "send_receipt", "--args", "[1]")

    def totals():
        return json.loads(pool.execute(*command.split(), "status", "--json").stdout)["queues"]["mail"]["totals"]

    until(lambda: totals()["completed"] == 1)
    # There is no volume. Only the master says so, and not its worker or the outbox's relay.
    assert len(pool.events("fallback_off")) == 1
    until(pool.is_healthy)


def test_project_that_uv_manages_gets_its_locked_versions(host, tag, project, repository):
    (project / "pyproject.toml").write_text(PROJECT.format(""))
    uv(project, "add", "--no-sync", f"batchq @ {repository}")
    uv(project, "add", "--no-sync", "--dev", "iniconfig")
    uv(project, "lock", "--upgrade-package", "tenacity==9.0.0")
    assert "[tool.uv.sources]" in (project / "pyproject.toml").read_text()
    # The image has another version.
    (project / ".python-version").write_text("3.15\n")
    build(project, tag)
    installed = assert_runs_a_job(host, tag).execute("pip", "list", "--format=freeze").stdout.lower()
    assert "tenacity==9.0.0" in installed
    assert "prometheus" in installed
    assert "iniconfig" not in installed


def test_project_without_a_build_system_or_a_lock_file_gets_its_dependencies(host, tag, project):
    copy_batchq(project / "vendor/batchq")
    sources = '\n[tool.uv.sources]\nbatchq = { path = "vendor/batchq", editable = true }\n'
    (project / "pyproject.toml").write_text(PROJECT.format('"batchq"') + sources)
    build(project, tag)
    assert_runs_a_job(host, tag)


def test_code_in_src_is_installed_without_a_build_system(host, tag, project):
    copy_batchq(project / "vendor/batchq")
    (project / "src").mkdir()
    (project / "app").rename(project / "src/app")
    (project / "pyproject.toml").write_text(PROJECT.format('"batchq @ file:///build/vendor/batchq"'))
    build(project, tag)
    assert_runs_a_job(host, tag)


def test_installable_project_is_installed_with_bytecode_and_a_folder_for_the_spool(host):
    shell = host.start(network="none", command=["sleep", "600"])
    assert shell.execute("id", "-u").text == "10001"
    assert "shop==1" in shell.execute("pip", "list", "--format=freeze").stdout
    # Podman gives a new volume to the container's user. Docker gives it to the owner of this folder.
    assert shell.execute("stat", "-c", "%u %a", STATE).text == "10001 755"
    code = "import argparse, click, batchq; print(argparse.__cached__, click.__cached__, batchq.__cached__)"
    shell.execute("ls", *shell.execute("python", "-B", "-c", code).stdout.split())


@pytest.mark.parametrize(("version", "is_installed"), [("0.1", False), ("99", True)])
def test_requirement_that_finds_the_unrelated_package_fails_the_build(tag, project, version, is_installed):
    """The unrelated package has only versions below 0.2. A later one gets no further than the first stage."""
    add_unrelated_package(project, version)
    (project / "requirements.txt").write_text("--no-index\n--find-links wheels\nbatchq\n")
    assert (f"+ batchq=={version}" in failed_build(project, tag)) == is_installed


def test_lock_file_with_the_unrelated_package_fails_the_build(tag, project):
    add_unrelated_package(project, "99")
    index = '\n[tool.uv]\nno-index = true\nfind-links = ["wheels"]\n'
    (project / "pyproject.toml").write_text(PROJECT.format('"batchq"') + index)
    uv(project, "lock")
    assert "+ batchq" not in failed_build(project, tag)


@pytest.mark.parametrize("has_requirements", [False, True])
def test_project_without_batchq_fails_the_build(tag, project, has_requirements):
    if has_requirements:
        (project / "requirements.txt").write_text("prometheus_client\n")
    failed_build(project, tag)
