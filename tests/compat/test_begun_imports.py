"""An import that the last release began keeps its reading, although the current rules would accept other rows."""

import json
from datetime import UTC, datetime

import pyarrow.parquet
import pytest

from tests.support.waiting import until
from tests.support.workbooks import xlsx

from .deployment import V0_18

pytestmark = [
    pytest.mark.parametrize("server", ["spool"], indirect=True),
    pytest.mark.parametrize("previous", [V0_18], indirect=True),
]

NUMBERS = range(3, 700)


def write_csv(path):
    start = "name;n;born\nZoë;1;07/15/83\nBo;2;04/20/66\nTotal;3;01/01/99\nCy;4,-;01/01/99\n"
    path.write_bytes((start + "".join(f"x;{n};01/01/99\n" for n in NUMBERS)).encode("cp1252"))
    return ("--types", "n:float,born:day", "--date-order", "mdy")


def write_xlsx(path):
    path.write_bytes(
        xlsx(A=[["name", "n"], ["formula", "=1+1"], ["hours", (0.5, "[h]:mm")], *(["x", n] for n in NUMBERS)])
    )
    return ("--types", "n:int")


def write_parquet(path):
    """These rows are so long that their size decides how many are sent together."""
    moments = [datetime(2026, 1, 31, 9, 30, 5, n * 500, UTC) for n in NUMBERS]
    pyarrow.parquet.write_table(pyarrow.table({"name": ["x" * 3000] * len(NUMBERS), "n": NUMBERS, "at": moments}), path)
    return ()


@pytest.mark.parametrize(("write", "rows"), [(write_csv, 701), (write_xlsx, 699), (write_parquet, 697)])
def test_each_row_is_enqueued_once_as_the_release_would(previous, app, write, rows):
    command = ("import", "export", "--job", "load", *write(previous.folder / "export"))
    previous.cli(*command, "--name", "whole", "-q", "whole")
    with previous.running(*command, "--max-pending", "1"):
        until(lambda: list(app.jobs(queue="default")), "the first chunk is enqueued")
    previous.use_current_code()
    summary = json.loads(previous.cli(*command, "--json").splitlines()[-1])
    assert 0 < summary["earlier"] < rows == summary["earlier"] + summary["enqueued"]
    resumed, whole = ([job.kwargs for job in app.jobs(queue=queue)] for queue in ("default", "whole"))
    assert resumed == whole
