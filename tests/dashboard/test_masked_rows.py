"""A password in an import's failed rows is hidden on the page, and exact in the table to correct."""

import pytest

from batchq import App
from tests.support.dashboard import connect
from tests.support.program import Program

TASKS = """
from batchq import App
app = App()

@app.job(max_attempts=1)
def create(age: int, password: str):
    assert age
"""


@pytest.mark.slow_variants("Kennwort")
@pytest.mark.process
@pytest.mark.parametrize(("column", "flags"), [("Password", ()), ("Kennwort", ("--rename", "Kennwort=password"))])
def test_column_with_passwords_is_hidden_and_not_downloaded(tmp_path, column, flags):
    files = {"tasks.py": TASKS, "users.csv": f"age,{column}\n" + "7,fine\n" * 20 + "0,tulip-1\nold,tulip-2\n"}
    program = Program(tmp_path, files, BATCHQ_APP="tasks:app")
    program.run("-m", "batchq", "import", "users.csv", "--job", "create", *flags, code=1)
    program.burst()
    with App(spool=program.env["BATCHQ_SPOOL"]) as app, connect(app) as client:
        [found] = client.get("/imports.json").json()["rows"]
        for page in (f"/imports?id={found['id']}", f"/imports.json?id={found['id']}", "/runs"):
            assert "***" in client.html(page)
            assert "tulip" not in client.html(page)
        assert client.get(f"/failed-rows.csv?id={found['id']}").status_code == 403
    program.run("-m", "batchq", "imports", found["id"], "--failed", "failed.csv")
    assert (tmp_path / "failed.csv").read_text().count("tulip-") == 2
