"""The error on a system without fork. The test removes what Windows lacks from a real interpreter."""

import pytest

from tests.support.program import Program

SCRIPT = """
import asyncio, os, sys
sys.modules.update(dict.fromkeys(["fcntl", "grp", "resource", "termios"]))
del os.fork, os.register_at_fork

import batchq
for name in ("App", "map", "webhooks"):
    try:
        exec(f"from batchq import {name}")
    except ModuleNotFoundError as error:
        print(error)

from batchq.cli import main
main(["status"])
"""


@pytest.mark.process
def test_import_names_the_supported_systems(tmp_path):
    done = Program(tmp_path, {"main.py": SCRIPT}).run("main.py")
    lines = done.stdout.splitlines()
    assert [line.startswith("batchq needs Linux or macOS") for line in lines] == [True] * 3
    assert done.stderr == f"batchq: error: {lines[0]}\n"
