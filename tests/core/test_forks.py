"""The fork guard: per-process values and the order of hooks."""

import subprocess
import sys

import pytest

PRELUDE = "import ctypes, gc, os\nfrom batchq.core.util.forks import PerProcess, Stage, on_fork\n"


def output_of(source):
    command = [sys.executable, "-uc", PRELUDE + source]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


@pytest.mark.process
def test_child_gets_its_own_value_even_without_fork_hooks():
    assert output_of("""
value = PerProcess(os.getpid, lambda inherited: print("discarded", inherited == os.getppid()))
value.get()
if ctypes.PyDLL(None).fork() == 0:
    print(value.get() == value.get() == os.getpid())
    os._exit(0)
os.wait()
print(value.get() == os.getpid())
""") == ["discarded", "True", "True", "True"]


@pytest.mark.process
def test_hooks_run_in_stage_order_and_are_removed_with_their_object():
    assert (
        output_of("""
calls = []
class Owner:
    def __init__(self, stage):
        self.name = stage.name
        on_fork(stage, before=self.note, in_parent=self.note, in_child=self.note)
    def note(self):
        calls.append(self.name)
owners = [Owner(Stage.DATABASE), Owner(Stage.APP), Owner(Stage.FALLBACK)]
owners.pop()
if os.fork() == 0:
    print(*calls)
    os._exit(0)
os.wait()
print(*calls)
""")
        == ["APP", "DATABASE", "DATABASE", "APP"] * 2
    )
