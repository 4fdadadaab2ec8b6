"""Tests for the modules that a master imports, which take memory in every worker."""

import subprocess
import sys

import pytest

from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.cold

#: These take megabytes of memory, and synchronous handlers do not need them.
UNWANTED = (
    "asyncio",
    "concurrent.futures.thread",
    "decimal",
    "importlib.resources",
    "redis",
    "rich",
    "ssl",
    "tempfile",
)
MASTER = "import batchq.cli.start, batchq.master.master, batchq.spool.store, sys"


@pytest.mark.process
def test_master_of_synchronous_handlers_does_not_import_unneeded_modules() -> None:
    """This uses a spool, because redis-py imports several of these modules."""
    code = f"{MASTER}; print(*(name for name in {UNWANTED!r} if name in sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout.split() == []


@pytest.mark.process
def test_asyncio_is_imported_before_the_fork_only_for_async_handlers() -> None:
    code = f"""{MASTER}
from batchq import App
from batchq.core.settings.config import load
from batchq.master.application import prepare
app = App("memory:")
@app.job
def plain(): ...
prepare(lambda: app, load({{}}, environ={{}}))
before = "asyncio" in sys.modules
@app.job
async def waits(): ...
prepare(lambda: app, load({{}}, environ={{}}))
print(before, "asyncio" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert done.stdout.split() == ["False", "True"]


@pytest.mark.slow_variants("datetime|enum|json|uuid")
@pytest.mark.process
@pytest.mark.parametrize("looked_up", ["dataclasses", "datetime", "enum", "json", "uuid"])
def test_ctrl_c_during_imports_raises_keyboard_interrupt(looked_up: str) -> None:
    """C extensions look these modules up, and may crash if the import fails."""
    code = f"""import importlib.abc, os, signal, sys
class Interrupts(importlib.abc.MetaPathFinder):
    def find_spec(self, name, path=None, target=None):
        if name == {looked_up!r}:
            os.kill(os.getpid(), signal.SIGINT)
sys.meta_path.insert(0, Interrupts())
for name in [name for name in sys.modules if name.split(".")[0] == {looked_up!r}]:
    del sys.modules[name]
try:
    import batchq.job
except KeyboardInterrupt:
    print("interrupted")
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (done.returncode, done.stdout) == (0, "interrupted\n"), done.stderr


APP = """
import os
at_fork = []
os.register_at_fork(before=lambda: at_fork.append("redis" in sys.modules))

@app.job(max_attempts=1)
def report(path):
    app.enqueue("report", (path,), queue="other")
    with open(path, "w") as file:
        print(at_fork[-1], "redis" in sys.modules, file=file)
"""


def test_redis_py_is_imported_before_the_fork_or_never(rig, tmp_path):
    rig.app(APP)
    rig.enqueue("report", str(tmp_path / "report"))
    pool = rig.run_burst("-q", "default")
    assert rig.stats().counts["dead"] == 0, pool.log()
    assert (tmp_path / "report").read_text().split() == [str(rig.url.startswith("redis"))] * 2
