"""Run any version of batchq from the command line, in a directory of its own."""

import atexit
import compileall
import contextlib
import functools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

from tests.support.commands import unchecked
from tests.support.forked import run_forked
from tests.support.startup import python_path
from tests.support.waiting import DEADLINE_S

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
#: The commits of the releases, oldest first.
RELEASES = (
    "1680c62",
    "304bdf9",
    "8499bda",
    "6c74185",
    "e239c0e",
    "adcb45b",
    "83f77bb",
    "5bdb2da",
    "996cd0d",
    "04c108c",
    "e0d7af1",
    "6eb0fd5",
    "faf4687",
    "0639e3a",
    "8aaad56",
    "9ade121",
    "9a4c08b",
    "15b6638",
    "8190bce",
    "ac4f75d",
    "6304571",
    "9a28891",
)
V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9 = RELEASES[:9]
V0_10, V0_11, V0_12, V0_13, V0_14, V0_15, V0_16, V0_17, V0_18, V0_19, V0_20, V0_21, V0_22 = RELEASES[9:]
#: The application modules that each deployment gets.
APPS = (
    "tasks.py",
    "scheduled.py",
    "tasks_0_3.py",
    "tasks_0_4.py",
    "tasks_0_5.py",
    "tasks_0_6.py",
    "tasks_0_7.py",
    "tasks_0_8.py",
    "tasks_0_9.py",
    "tasks_0_10.py",
    "tasks_0_12.py",
    "tasks_0_16.py",
    "tasks_0_17.py",
    "tasks_0_18.py",
    "tasks_0_19.py",
    "tasks_0_20.py",
    "manage_0_20.py",
    "tasks_0_21.py",
    "tagged_tasks.py",
    "value_tasks.py",
    "outbox_tasks.py",
    "celery_tasks.py",
    "webhook_tasks.py",
)


def releases_since(commit):
    return RELEASES[RELEASES.index(commit) :]


def has_commit(commit):
    command = ["git", "cat-file", "-e", f"{commit}^{{commit}}"]
    return bool(shutil.which("git")) and subprocess.run(command, cwd=ROOT, capture_output=True).returncode == 0


@functools.cache
def _compiled_package(commit):
    """Return a release's package with its bytecode, because the processes that tests start write none."""
    tree = Path(tempfile.mkdtemp(prefix=f"batchq-{commit}-"))
    atexit.register(shutil.rmtree, tree, ignore_errors=True)
    archive = subprocess.check_output(["git", "archive", commit, "batchq", "lua", "spool"], cwd=ROOT)
    subprocess.run(["tar", "-xf", "-", "-C", tree], input=archive, check=True)
    compileall.compile_dir(tree, quiet=2)
    return tree / "batchq"


def enqueue(app, handler, label, *args, **options):
    """Enqueue a job whose id and first argument are the label."""
    return app.enqueue(handler, [label, *args], job_id=label, **options)


class Deployment:
    """One host. It runs the current code until another version is installed, and uses the spool unless given a URL."""

    def __init__(self, folder, url=None, prefix="bq"):
        self.folder = folder.resolve()
        self.site = self.folder / "site"
        self.spool = self.folder / "queue"
        self.url = url or f"spool:{self.spool}"
        self.prefix = prefix
        self.env = os.environ | {
            "PYTHONPATH": python_path(self.site),
            "BATCHQ_URL": self.url,
            "BATCHQ_PREFIX": prefix,
            "BATCHQ_SPOOL": str(self.spool),
        }
        self.folder.mkdir(exist_ok=True)
        for module in APPS:
            shutil.copy(HERE / module, folder)

    def install(self, package):
        """Replace the package's files in place, as pip does."""
        shutil.rmtree(self.site / "batchq", ignore_errors=True)
        shutil.copytree(package, self.site / "batchq")

    def install_commit(self, commit):
        self.install(_compiled_package(commit))
        # The tests' patient defaults are written for the current code's modules, so a release gets settings instead.
        self.env["PYTHONPATH"] = str(self.site)
        self.env["BATCHQ_ENQUEUE_TIMEOUT"] = self.env["BATCHQ_SOCKET_TIMEOUT"] = f"{DEADLINE_S:g}s"
        assert self.python("-c", "import batchq; print(batchq.__file__)").startswith(str(self.site))

    def use_current_code(self):
        self.env["PYTHONPATH"] = python_path()

    def python(self, *args, codes=(0,), timeout=100):
        done = subprocess.run(
            [sys.executable, *args], cwd=self.folder, env=self.env, capture_output=True, text=True, timeout=timeout
        )
        assert done.returncode in codes, done.stdout + done.stderr
        return done.stdout

    def cli(self, *args, codes=(0,)):
        runs_current_code = self.env["PYTHONPATH"] == python_path() or not self.site.exists()
        if runs_current_code or self._installed_version() >= (0, 22):
            args = unchecked(args, self.env, self.folder)
        if not runs_current_code or "start" in args:
            return self.python("-m", "batchq", *args, codes=codes)
        code, out, err = run_forked([str(arg) for arg in args], b"", self.folder, self.env, DEADLINE_S)
        assert code in codes, (out + err).decode()
        return out.decode()

    def _installed_version(self):
        text = "".join(path.read_text() for path in self.site.glob("batchq/_version.py"))
        return tuple(map(int, re.findall(r"\d+", text.partition("__version__")[2])))

    def json(self, *args):
        return [json.loads(line) for line in self.cli(*args, "--json").splitlines()]

    @contextlib.contextmanager
    def running(self, *args):
        """Run a command in the background. On exit, kill it and its children without letting them clean up."""
        if self._installed_version() >= (0, 22):
            args = unchecked(args, self.env, self.folder)
        with psutil.Popen([sys.executable, "-m", "batchq", *args], cwd=self.folder, env=self.env) as process:
            try:
                yield process
            finally:
                family = [process, *process.children(recursive=True)] if process.is_running() else []
                for action in (psutil.Process.suspend, psutil.Process.kill):
                    for member in family:
                        with contextlib.suppress(psutil.NoSuchProcess):
                            action(member)

    def runs(self):
        """Return the labels of the jobs that have run, in order."""
        log = self.folder / "runs.log"
        return log.read_text().splitlines() if log.exists() else []
