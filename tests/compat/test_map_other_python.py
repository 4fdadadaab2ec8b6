"""Folders of `batchq.map(resume=...)` that 0.19.0 wrote under older versions of Python."""

import json
import sys

import pytest

from tests.support.program import Program

pytestmark = [pytest.mark.process, pytest.mark.gate]

MAIN = """
import sys
from pathlib import Path

import batchq

def describe(item):
    return sys.version_info.minor

if __name__ == "__main__":
    items = [1, Path("scans/a.png"), Path("scans") / "b.png", {"file": Path("/scans/c.png")}, Path("scans/a.png")]
    print(list(batchq.map(describe, items + sys.argv[1:], processes=1, resume="run")))
"""

#: By minor version, the function's digest and the log.
SAVED = {
    11: (
        "6d936b38027c3a0f8dfa39122045ccf2",
        """
5e3fdc3c 7bf68b7294bb88e63e2a2109d82f2d32-1.pickle gAVLCy4=
832d9789 c11c1b1e20693c5a6e823eb211003937-1.pickle gAVLCy4=
6344643d e55676ad59856c22dbc1c1774d64bfd2-1.pickle gAVLCy4=
21c3f324 26d4e58e1f26c1199118eab897ae0728-1.pickle gAVLCy4=
d0b7cc0d c11c1b1e20693c5a6e823eb211003937-2.pickle gAVLCy4=""",
    ),
    13: (
        "d4b1397bcbc5127734c8d0c02f943c43",
        """
f63227b3 7bf68b7294bb88e63e2a2109d82f2d32-1.pickle gAVLDS4=
dd9d10f1 ca02b362315682732f0069da31dad7ac-1.pickle gAVLDS4=
c54ef3c4 ca951e46ff23f3f931be85894e5d29a2-1.pickle gAVLDS4=
09038402 66d7f08af83cf5cabe6a78ed05013b27-1.pickle gAVLDS4=
8e074b75 ca02b362315682732f0069da31dad7ac-2.pickle gAVLDS4=""",
    ),
}


@pytest.mark.parametrize("minor", SAVED)
def test_refusal_names_python_and_its_remedy_keeps_every_result(tmp_path, minor):
    program = Program(tmp_path, {"main.py": MAIN})
    (folder := tmp_path / "run").mkdir(0o700)
    digest, log = SAVED[minor]
    (folder / "function.json").write_text(json.dumps({"the function": "", "describe": digest}))
    (folder / "log.pickle").write_text(log)
    refusal = program.run("main.py", code=1).stderr
    (folder / "function.json").unlink()
    assert json.loads(program.run("main.py", "new").stdout) == [minor] * 5 + [sys.version_info.minor]
    assert "Another version of Python counts as a change" in refusal
