"""The contents of the sdist and the wheel, and their use outside the checkout."""

import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

#: Files that the package needs, by their paths in the wheel.
NEEDED = (
    "batchq/py.typed",
    "batchq/lua/claim.lua",
    "batchq/lua/lib/finish.lua",
    "batchq/lua/read/stats.lua",
    "batchq/spool/__init__.py",
    "batchq/spool/FORMAT.md",
    "batchq/cli/__init__.py",
    "batchq/dashboard/templates/base.html",
    "batchq/dashboard/static/dashboard.js",
)

USE = """
import batchq, batchq.spool, sys
from batchq.stores.redis.scripts import shipped
from pathlib import Path
assert Path(batchq.__file__).is_relative_to(sys.prefix), batchq.__file__
for name in ("enqueue", "acknowledge", "read/stats", "repair/orphans", "workflow/commit"):
    assert shipped(name).text
app = batchq.App(f"spool:{sys.argv[1]}")
print(app.enqueue("hello", args=[1]).id)
"""


def run(*command: str, cwd: Path) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def artifacts(tmp_path_factory: pytest.TempPathFactory, starts_processes: None) -> Path:
    """Build the sdist and the wheel, and return their folder. `build` makes the wheel from the sdist."""
    out = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "build", "--no-isolation", "--outdir", str(out), str(ROOT), cwd=out)
    return out


def test_sdist_and_wheel_contain_lua_and_spool_as_regular_files(artifacts: Path) -> None:
    (wheel,) = artifacts.glob("*.whl")
    inside = set(zipfile.ZipFile(wheel).namelist())
    assert not set(NEEDED) - inside
    (sdist,) = artifacts.glob("*.tar.gz")
    with tarfile.open(sdist) as tar:
        regular = {member.name.partition("/")[2] for member in tar.getmembers() if member.isreg()}
    assert {"lua/claim.lua", "spool/__init__.py", "batchq/py.typed"} <= regular
    assert {"README.md", "LICENSE", "tests/conftest.py"} <= regular


def test_every_lua_file_of_the_checkout_is_in_the_wheel(artifacts: Path) -> None:
    """An ignore rule, or a directory walk that stops at a symlink, could drop some."""
    (wheel,) = artifacts.glob("*.whl")
    inside = set(zipfile.ZipFile(wheel).namelist())
    here = {f"batchq/lua/{path.relative_to(ROOT / 'lua')}" for path in (ROOT / "lua").rglob("*.lua")}
    assert here
    assert here <= inside


def test_zip_archive_builds_the_same_wheel(artifacts: Path, tmp_path: Path) -> None:
    """Installers unpack the links of a zip archive as text files."""
    for name in ("batchq", "lua", "spool"):
        shutil.copytree(ROOT / name, tmp_path / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tmp_path)
    for link in ("lua", "spool"):
        (tmp_path / "batchq" / link).unlink()
        (tmp_path / "batchq" / link).write_text(f"../{link}")
    run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", cwd=tmp_path)
    [wheel], [expected] = tmp_path.glob("dist/*.whl"), artifacts.glob("*.whl")
    assert sorted(zipfile.ZipFile(wheel).namelist()) == sorted(zipfile.ZipFile(expected).namelist())


def test_installed_wheel_enqueues_outside_the_checkout(artifacts: Path, tmp_path: Path) -> None:
    (wheel,) = artifacts.glob("*.whl")
    venv = tmp_path / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", str(venv), cwd=tmp_path)
    python = str(venv / "bin" / "python")
    site = run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))", cwd=tmp_path).strip()
    run(sys.executable, "-m", "pip", "install", "--no-deps", "--quiet", "--target", site, str(wheel), cwd=tmp_path)
    # Reuse this environment's dependencies. Its editable batchq stays hidden, because nested .pth files are not read.
    ours = run(sys.executable, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))", cwd=tmp_path).strip()
    Path(site, "deps.pth").write_text(ours + "\n")
    printed = run(python, "-c", USE, str(tmp_path / "spool"), cwd=tmp_path)
    assert len(printed.strip()) == 22


@pytest.mark.process
def test_editable_install_follows_the_lua_and_spool_symlinks(tmp_path: Path) -> None:
    code = "import batchq.spool, batchq.stores.redis.scripts, os; print(os.path.realpath(batchq.spool.__file__))"
    where = Path(run(sys.executable, "-c", code, cwd=tmp_path).strip())
    assert where.is_relative_to(ROOT / "spool") or "site-packages" in where.parts
    for link in ("lua", "spool"):
        assert (ROOT / "batchq" / link).is_symlink()
        assert (ROOT / "batchq" / link).readlink() == Path("..") / link
