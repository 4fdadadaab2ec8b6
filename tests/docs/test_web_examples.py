"""The Starlette example. The projects for other frameworks are tested in tests/examples."""

import pytest

from tests.support import ROOT
from tests.support.program import Program

REQUEST = """
from starlette.testclient import TestClient
from producer_starlette import web
assert TestClient(web).post("/mail", json={"to": "ada"}).status_code == 202
"""


@pytest.mark.process
def test_request_returns_202_and_its_job_runs(tmp_path):
    example = ROOT / "examples/producer_starlette.py"
    program = Program(tmp_path, {example.name: example.read_text()})
    program.run("-W", "error::RuntimeWarning", "-c", REQUEST)
    assert program.burst("-q", "mail", app="producer_starlette:app").stdout == "mail to ada\n"
