"""Type checkers accept every line of `good.py`, and reject exactly the lines of `bad.py` that are marked E."""

import os
import re
import sys
from pathlib import Path
from subprocess import run

import pytest

HERE = Path(__file__).parent
OPTIONS = {
    "mypy": ["--strict", "--no-error-summary", "--config-file="],
    "pyright": ["--pythonpath", sys.executable],
}


@pytest.mark.process
@pytest.mark.parametrize("checker", [pytest.param("mypy", marks=pytest.mark.slow), "pyright"])
def test_type_checker_accepts_valid_calls_and_rejects_invalid_ones(tmp_path, checker):
    pytest.importorskip(checker, reason=f"{checker} is in the extra `dev`")
    command = [sys.executable, "-m", checker, *OPTIONS[checker], HERE / "good.py", HERE / "bad.py"]
    # Otherwise pyright's launcher looks for a newer version online.
    env = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    done = run(command, capture_output=True, text=True, cwd=tmp_path, env=env, timeout=280, check=False)
    assert done.stderr == ""
    errors = re.findall(r"^(.+?):(\d+):(?:\d+ -)? error:", done.stdout, re.M)
    lines = (HERE / "bad.py").read_text("utf-8").splitlines()
    expected = {("bad.py", number) for number, line in enumerate(lines, 1) if line.endswith("# E")}
    assert {(Path(file).name, int(line)) for file, line in errors} == expected, done.stdout
    assert len(expected) > 20
