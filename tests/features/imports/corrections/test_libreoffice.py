"""Failed rows are corrected in a real LibreOffice, and loaded into PostgreSQL."""

import csv
import random
import shutil
import subprocess
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path

import openpyxl
import pytest

from batchq.features.imports.reports.queries import find_import
from batchq.features.imports.reports.tables import failed_report

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("soffice") is None, reason="LibreOffice is not installed"),
]

#: Only the 50 failed rows pass through LibreOffice. More rows would bring the pool near the time limit of a command.
ROWS = 500
COLUMNS = "id int primary key, zip text, account text, code text, joined date, amount numeric, paid bool, qty int"
TYPES = "id:int,joined:day,amount:decimal,paid:bool,qty:int"
APP = """
import psycopg
from batchq import App

app = App()

@app.job(batch=500, bisect=True, max_attempts=1)
def load(jobs):
    with psycopg.connect() as connection:
        rows = [list(job.kwargs.values()) for job in jobs]
        connection.cursor().executemany("insert into customers values (%s,%s,%s,%s,%s,%s,%s,%s)", rows)
"""
#: The name of each locale, and its number in the options of the CSV filter.
LOCALES = {"en-US": 1033, "de-DE": 1031}
SETTINGS = """<oor:items xmlns:oor="http://openoffice.org/2001/registry"><item oor:path="/org.openoffice.Setup/L10N">
<prop oor:name="ooSetupSystemLocale"><value>{}</value></prop></item></oor:items>"""


def through_libreoffice(name, locale, suffix):
    """Open a file and save it, with the detection of dates that other spreadsheets have too."""
    profile = Path(locale).resolve()
    (profile / "user").mkdir(parents=True, exist_ok=True)
    (profile / "user/registrymodifications.xcu").write_text(SETTINGS.format(locale))
    reading = [f"--infilter=CSV:44,34,76,1,,{LOCALES[locale]},false,true"] if name.endswith(".csv") else []
    target = "csv:Text - txt - csv (StarCalc):44,34,76" if suffix == "csv" else suffix
    command = ["soffice", f"-env:UserInstallation={profile.as_uri()}", "--headless", *reading, "--convert-to", target]
    subprocess.run([*command, "--outdir", "saved", name], check=True, capture_output=True, timeout=300)
    return f"saved/failed.{suffix}"


def corrected(table, suffix, lines):
    """Write the table, with the quantity corrected in these lines and without the other rows."""
    rows = [[*row[:-1], "7"] for row in table.rows if int(row[0]) in lines]
    table = table._replace(rows=iter(rows))
    Path(name := f"failed.{suffix}").write_bytes(b"".join(getattr(table, suffix)()))
    return name


@pytest.mark.parametrize("saved", ["csv", "xlsx"])
@pytest.mark.parametrize("locale", LOCALES)
def test_corrected_rows_reach_the_database_unchanged(postgres, spool, tmp_path, monkeypatch, locale, saved):
    monkeypatch.chdir(tmp_path)
    rng = random.Random(1)
    expected = [
        (
            number,
            f"{rng.randrange(20_000):05}",
            str(rng.randrange(10**17, 10**18)),
            rng.choice(["12E3", "3/4", "1.200", "1,50", "+4912345", "=1+1", "true", "50%", "10:30", "1.2.3", "Zoë"]),
            date(2026, 1, 1) + timedelta(rng.randrange(365)),
            Decimal(rng.randrange(10**6)).scaleb(-2),
            rng.random() < 0.5,
            7,
        )
        for number in range(ROWS)
    ]
    bad = {number: rng.choice(["many", "-1"]) for number in rng.sample(range(ROWS), 50)}
    with open("in.csv", "w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(column.split()[0] for column in COLUMNS.split(","))
        writer.writerows([*row[:4], f"{row[4]:%d/%m/%Y}", *row[5:7], bad.get(row[0], 7)] for row in expected)
    postgres.execute(f"create table customers ({COLUMNS} check (qty > 0))")

    spool.write("tasks.py", APP)

    def load(name):
        """Import a file, run its jobs, and return the import."""
        import_id = spool.imported(name, "--job", "load", "--types", TYPES)["import"]
        spool.run("start", "-n", "1", "--burst", "tasks:app", **postgres.env)
        return find_import(spool.store, import_id)

    found = load("in.csv")
    assert (found.completed, found.failed) == (ROWS - 50, 50)
    # Most rows are corrected in the CSV table, which is the one that a spreadsheet changes.
    lines = [number + 2 for number in bad]
    name = through_libreoffice(corrected(failed_report(spool.store, found), "csv", lines[:40]), locale, saved)
    if saved == "xlsx":
        assert openpyxl.load_workbook(name).active["F2"].data_type == "n"
    else:
        assert ("," if locale == "de-DE" else ".") in Path(name).read_text().partition("E+0")[0][-16:]
    found = load(name)
    found = load(through_libreoffice(corrected(failed_report(spool.store, found), "xlsx", lines[40:]), locale, saved))
    assert list(failed_report(spool.store, found).rows) == []

    loaded = postgres.execute("select * from customers order by id")
    assert list(map(repr, loaded)) == list(map(repr, expected))
