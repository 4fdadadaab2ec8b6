"""An import can be followed, cancelled and corrected, from the command line and from Python."""

import csv
import io
import json
import re
from datetime import date
from decimal import Decimal

import pytest

from batchq import App, ConfigError, Dead, ImportStopped, current_metadata
from batchq.core.formats.states import State
from batchq.job import Buried, Completed, NewJob, pack_error, pack_row
from tests.support.imports import interrupt, on

CUSTOMERS = (
    "Customers\n"
    "ID;Full Name;Balance;Joined;Notes\n"
    "1;Zoë;1.200,500;31.01.2026;a\n"
    "2;=1+1;2,500;01.02.2026;b\n"
    "3;Bo;many;03.04.2026;c\n"
    "4;Cy;-4,10\n"
    "5;Di;7,25;13.02.2026;e\n"
)


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    app = App()
    app.loaded, app.reports = [], []

    @app.job(validate=True, result=True)
    def load(id: int, full_name: str, balance: Decimal, joined: date):
        if full_name.startswith("="):
            raise Dead("not a name")
        app.loaded.append((id, full_name, balance, joined, current_metadata()["import_line"]))
        return id * 10

    @app.job
    def keep(*args, **kwargs):
        if "bad" in json.dumps([args, kwargs]):
            raise Dead("bad")
        app.loaded.append(list(args) or kwargs)

    @app.job
    def report(batch):
        app.reports.append(batch)

    with app.testing(inline=True):
        yield app


def write(name, text, encoding="utf-8"):
    with open(name, "w", encoding=encoding, newline="") as file:
        file.write(text)
    return name


def as_text(table):
    return b"".join(table.csv()).decode("utf-8-sig")


def counts(found):
    return found.state, found.rows, found.rejected, found.completed, found.dead


@pytest.mark.parametrize("ids", [{}, {"id_column": "id"}])
@pytest.mark.filterwarnings("ignore:.*rows no longer fail")  # It imports a table twice.
def test_failed_rows_form_one_table_that_can_be_corrected_and_imported(app, ids):
    options = {"types": "handler", "drop": ["notes"], "encoding": "cp1252", "skip_lines": 1, **ids}
    with pytest.warns(UserWarning, match=r"on_complete handler leave out the 2 rejected rows"):
        imported = app.import_file(write("c.csv", CUSTOMERS, "cp1252"), "load", on_complete="report", **options)
    assert counts(imported.wait()) == ("finished", 5, 2, 2, 1)
    # A handler may unpack these keys, so none can be added.
    assert app.reports == [{"id": imported.id, "name": "c.csv", "total": 3, "completed": 2, "dead": 1, "cancelled": 0}]
    text = as_text(imported.failed())
    header, *rows = csv.reader(io.StringIO(text), delimiter=";")
    assert header == ["batchq_line", "batchq_reason", "batchq_row", "ID", "Full Name", "Balance", "Joined", "Notes"]
    assert [[row[0], *row[3:]] for row in rows] == [
        ["4", "2", "'=1+1", "2,500", "2026-02-01", ""],
        ["5", "3", "Bo", "many", "03.04.2026", "c"],
        ["6", "4", "Cy", "-4,10"],
    ]
    assert [row[1].split(":")[0] for row in rows[:2]] == ["Dead", "column Balance"]

    # Alone, 2,500 and 03.04.2026 would be ambiguous. A spreadsheet has saved the table in another encoding.
    write("failed.csv", text.replace("'=1+1", "Zé").replace('"many"', "3").replace("-4,10", "-4,11"), "cp1252")
    del app.loaded[:]
    again = app.import_file("failed.csv", "load", **options)
    assert sorted(app.loaded) == [
        (2, "Zé", Decimal("2.500"), date(2026, 2, 1), 4),
        (3, "Bo", Decimal(3), date(2026, 4, 3), 5),
    ]
    assert (again.id, counts(again.wait())) == (imported.id, ("finished", 5, 1, 4, 0))
    assert list(app.jobs(state="dead")) == []
    assert [row[3:] for row in again.failed().rows] == [["4", "Cy", "-4,11"]]
    assert app.import_file("failed.csv", "load", **options).summary.counts.earlier == 2
    assert len(app.loaded) == 2
    assert [(row[0], row[1], row[-1]) for row in app.get_import(imported.id).results().rows] == [
        ("3", "1", "10"),
        ("4", "2", "20"),
        ("5", "3", "30"),
        ("7", "5", "50"),
    ]


@pytest.mark.parametrize(
    ("name", "text", "options", "expected"),
    [
        ("a.csv", 'a,b\n\'=bad,"x\ny"\n', {}, [{"a": "'=good", "b": "x\ny"}]),
        ("a.csv", "1,bad\nx,bad\n", {"header": False, "types": "1:str"}, [["1", "good"], ["x", "good"]]),
        ("a.csv", "a,b,c\n1,2,bad\n", {"positional": True, "select": "c,a"}, [["good", "1"]]),
        ("a.csv", "a,b\n1,bad\n", {"rename": {"a": "b", "b": "a"}}, [{"b": "1", "a": "good"}]),
        (
            "a.ndjson",
            '{"a":"bad","b":[1],"c":0}\n{"a":bad}\n',
            {"rename": {"a": "z"}, "drop": "c"},
            [{"z": "good", "b": [1]}],
        ),
        ("a.ndjson", '["bad",null]\n', {}, [["good", None]]),
        ("a.ndjson", '{"job":"keep","args":["bad"]}\n', {"envelope": True}, [["good"]]),
    ],
)
def test_correction_restores_the_arguments(app, name, text, options, expected):
    imported = app.import_file(write(name, text), "keep", **options)
    # The import's id is hexadecimal, so it can contain "bad" too.
    corrected = re.sub(r"\bbad\b", "good", as_text(imported.failed()))
    app.import_file(write("failed.csv", corrected), "keep", **options)
    assert (app.loaded, imported.progress().dead) == (expected, 0)


def test_parquet_rows_keep_their_types_when_corrected_in_a_workbook(app):
    core, arrow_io = pytest.importorskip("arro3.core"), pytest.importorskip("arro3.io")
    openpyxl = pytest.importorskip("openpyxl")
    strings, numbers = core.DataType.string(), core.DataType.int64()
    columns = {"a": core.Array(["bad"], strings), "zip": core.Array(["12"], strings), "n": core.Array([12], numbers)}
    arrow_io.write_parquet(core.Table.from_pydict(columns), "a.parquet")
    table = app.import_file("a.parquet", "keep", rename={"a": "z"}).failed()
    book = openpyxl.Workbook()
    for row in (table.header, *table.rows):
        book.active.append(["good" if cell == "bad" else cell for cell in row])
    book.save("failed.xlsx")
    app.import_file("failed.xlsx", "keep", rename={"a": "z"})
    assert app.loaded == [{"z": "good", "zip": "12", "n": 12}]


def test_correction_table_that_does_not_match_its_import_is_refused(app):
    text = as_text(app.import_file(write("a.csv", "a,b\nbad,1\n"), "keep").failed())
    for changed, handler, message in (
        (text + ",,,new,2\r\n", "keep", "Line 3 is not a row of the import"),
        (text.replace('"a","b"', '"a","c"'), "keep", "one column named 'b'"),
        (text.replace("import-", "import-0"), "keep", "has expired"),
        (text, "load", "imported with --job keep"),
    ):
        with pytest.raises(ConfigError, match=message):
            app.import_file(write("failed.csv", changed), handler)


def test_columns_match_parameters_in_json_and_errors_list_both_sides(app):
    row = {"ID": 1, "Full-Name": "Ann", "balance": "2", "Joined": "2026-01-31"}
    app.import_file(write("a.ndjson", json.dumps(row)), "load", id_column="ID")
    assert app.get("1").kwargs == {"id": 1, "full_name": "Ann", "balance": "2", "joined": "2026-01-31"}
    write("a.csv", "ID,Name,Balance,Joined\n2,Bo,3,2026-01-31\n")
    for options, message in (
        ({}, "Unknown columns: Name. Missing columns: full_name. Use --rename"),
        ({"format": "xml"}, "format: expected one of csv"),
        ({"max_attempts": 0}, "max_attempts"),
        ({"drop": "nome"}, "--drop: there is no column 'nome', only ID, Name"),
        ({"rename": {"name": "id"}}, "ID, Name give the same argument"),
    ):
        with pytest.raises(ConfigError, match=message):
            app.import_file("a.csv", "load", **options)
    dry = app.import_file("a.csv", "load", rename={"name": "full_name"}, dry_run=True)
    assert dry.summary.first_jobs[0]["kwargs"] == {"id": 2, "full_name": "Bo", "balance": "3", "joined": "2026-01-31"}
    assert len(app.loaded) == 1


def test_python_import_resumes_and_raises_if_it_stops(app):
    write("a.csv", "a\n" + "1\n" * 500 + "1,2\n")
    with pytest.raises(ImportStopped, match="stopped at line 502") as raised:
        app.import_file(
            "a.csv", "keep", queue="idle", delay=60, max_attempts="unlimited", strict=True, on_complete="report"
        )
    assert (raised.value.imported.progress().state, app.reports) == ("stopped", [])
    imported = app.import_file("a.csv", "keep", queue="idle", delay=60, max_attempts="unlimited")
    assert (imported.summary.counts.earlier, imported.progress().waiting) == (480, 500)
    assert (imported.cancel(), imported.progress().state) == (500, "cancelled")


def test_stored_rejected_rows_are_bounded(app, monkeypatch):
    monkeypatch.setattr("batchq.features.imports.reports.tracker.MAX_STORED_BYTES", 100)
    imported = app.import_file(write("a.csv", "a\n1\n" + "x\n" * 9), "keep", types="a:int")
    assert (imported.progress().rejected, len(list(imported.failed().rows))) == (9, 2)


def finish_jobs(place, dead):
    """Complete the pending jobs, except that those whose serialized form contains `dead` die."""
    place.store.register("default", "w", 60_000)
    for claim in place.store.claim("default", "w", 100, 0).claims:
        error = pack_error("ValueError", "refused", attempt=1, at_ms=1)
        outcome = Buried(claim, "buried", error) if dead in claim.row else Completed(claim)
        place.store.acknowledge("default", "w", [outcome])


def test_another_host_follows_and_corrects_an_import(place):
    args = ("--job", "load", "--types", "n:int", "--id", "n")
    import_id = place.imported(place.write("a.csv", "n,s\n1,ok\nx,ok\n3,bad\n"), *args)["import"]
    assert place.jobs()[1].metadata == {"import_file": "a.csv", "import_line": 4}
    finish_jobs(place, b"bad")
    place.store.enqueue("default", [NewJob("other", pack_row("other"), delay_ms=10**7)])
    listed = place.run("imports", "--json", "--state-dir", "elsewhere").json
    assert [listed[key] for key in ("id", "rejected", "waiting", "completed", "dead")] == [import_id, 1, 0, 1, 1]
    done = place.run("imports", import_id, "--follow", "--failed", "failed.csv").ended(1, "wrote 2 failed rows")
    assert done.out.endswith("a.csv: 1 completed, 1 dead, 1 rejected, 0 waiting\n")
    table = place.folder / "failed.csv"
    table.write_bytes(table.read_bytes().replace(b'"x"', b"2").replace(b'"bad"', b'"good"'))
    assert place.imported("failed.csv", *args, "--dry-run")["enqueued"] == 2
    assert place.jobs() == []
    assert place.imported("failed.csv", *args)["enqueued"] == 2
    assert {job.id: job.kwargs["s"] for job in place.jobs()} == {"2": "ok", "3": "good"}
    finish_jobs(place, b"bad")
    done = place.run("import", "failed.csv", *args, "--follow", "--failed", "failed.csv").ended(0, "wrote 0 failed")
    assert done.out.endswith("a.csv: 3 completed, 0 dead, 0 rejected, 0 waiting\n")
    assert place.jobs(state=State.DEAD) == []
    place.run("imports", import_id, "--failed", "a.csv").refused(2, "is not a table from batchq")


@pytest.mark.gate
@pytest.mark.parametrize("save_s", [0, 1000])
def test_cancel_stops_a_running_importer(place, monkeypatch, save_s):
    monkeypatch.setattr("batchq.features.imports.reports.tracker.SAVE_S", save_s)
    args = (place.write("a.csv", "n\n" + "1\n" * 1500), "--job", "load")
    with on("moved", lambda: place.run("imports", place.run("imports", "--json").json["id"], "--cancel")):
        done = place.imported(*args)
    assert (done["end"], done["code"], place.jobs()) == ("cancelled", 1, [])
    assert place.run("imports", "--json").json["status"] == "cancelled"
    place.run("import", *args).refused(2, "was cancelled", "--restart")


def test_resumed_import_is_one_batch_and_lists_each_rejected_row_once(place):
    args = (place.write("a.csv", "n\n" + ("1\n" * 400 + "x\n") * 3), "--job", "load", "--types", "n:int")
    with on("moved", lambda: place.jobs() and interrupt(), once=False):
        assert place.imported(*args)["enqueued"] in (480, 960)
    import_id = place.imported(*args)["import"]
    shown = place.run("imports", import_id, "--json", "--failed", "f.csv").ended(0, "wrote 3 failed rows").json
    assert (shown["status"], shown["waiting"], shown["rejected"], shown["skipped"]) == ("waiting", 1200, 3, 0)


def test_file_and_line_metadata_does_not_change_chunk_boundaries(place):
    """Imports of earlier releases would otherwise resume at another row."""
    size = len(pack_row("load", kwargs={"s": "x" * 2500}))
    with on("moved", interrupt):
        done = place.imported(place.write("a.csv", "s\n" + f"{'x' * 2500}\n" * 500), "--job", "load")
    assert done["enqueued"] == (1 << 20) // size


def test_ids_of_another_handler_are_rejected_and_can_be_corrected(place):
    place.imported(place.write("customers.csv", "id\n2\n"), "--job", "load_customer", "--id", "id")
    options = ("--job", "load_order", "--id", "id", "--failed", "f.csv")
    place.write("orders.csv", "id,note\n1,a\n1,b\n2,c\n1,d\n")
    first = place.run("import", "orders.csv", *options).ended(1, "line 4: the id '2' belongs to a job of load_customer")
    assert "1 jobs enqueued + 2 duplicates + 1 rejected" in first.out
    place.run("import", "orders.csv", *options).ended(1, "line 4: the id '2'")
    place.run("import", "f.csv", *options).ended(1, "line 3: the id '2'", "wrote 1 failed rows and 2 duplicates")
    place.run("import", "f.csv", *options, "--id-prefix", "order-").ended(0, "wrote 0 failed rows")
    assert {job.id: job.kwargs.get("note") for job in place.jobs()} == {"1": "a", "2": None, "order-2": "c"}


@pytest.mark.parametrize(("table", "advised"), [((), 2), (("--results", "r.csv"), 2), (("--failed", "f.csv"), 0)])
def test_import_advises_a_command_for_the_failed_rows_unless_it_writes_them(spool, table, advised):
    path = spool.write("a.csv", "n\n1\n1\nx\n2\n")
    done = spool.run("import", path, "--job", "load", "--types", "n:int", "--id", "n", *table)
    assert done.ended(1).err.count("run: batchq imports") == advised


def test_resumed_import_still_rejects_the_ids_of_another_handler(spool):
    spool.imported(spool.write("customers.csv", "id\n7\n"), "--job", "load_customer", "--id", "id")
    orders = spool.write("orders.csv", "id\n" + "".join(f"{n}\n" for n in range(1000)))
    with on("moved", interrupt):
        assert spool.imported(orders, "--job", "load_order", "--id", "id")["end"] == "interrupted"
    done = spool.imported(orders, "--job", "load_order", "--id", "id")
    assert (done["rows"], done["rejected"], done["duplicates"]) == (1000, 1, 0)


def test_ids_of_completed_jobs_are_traced_to_their_import(app):
    def run(handler, text, **options):
        return app.import_file(write(f"{text}.csv", f"id\n{text}\n"), handler, id_column="id", restart=True, **options)

    app.job(name="other")(lambda id: None)
    assert run("keep", "1").progress().completed == 1
    assert run("keep", "1").progress().skipped == 1
    assert "the id '1' may come from the import of" in as_text(run("other", "1").failed())
    assert run("other", "1").progress().rejected == 1
    assert run("other", "1", id_prefix="o-").progress().completed == 1
    assert run("other", "1", id_prefix="o-").progress().skipped == 1
    assert run("other", "2").progress().completed == 1
    with pytest.warns(UserWarning, match="the id '1' may come from"):
        assert run("keep", "1").progress().skipped == 1


def test_numbers_in_a_corrected_workbook_do_not_need_the_decimal_comma(app):
    openpyxl = pytest.importorskip("openpyxl")
    options = {"types": "handler", "drop": ["notes"]}
    failed = app.import_file(write("c.csv", CUSTOMERS), "load", **options).failed()
    book = openpyxl.Workbook()
    book.active.append(failed.header)
    for row, balance in zip(failed.rows, (1.125, -3.25, "2,5"), strict=True):
        book.active.append([*row[:4], "Ed", balance, date(2026, 2, 1), "x"])
    book.save("f.xlsx")
    app.import_file("f.xlsx", "load", **options)
    assert sorted(row[2] for row in app.loaded if row[1] == "Ed") == [Decimal("-3.25"), Decimal("1.125"), 2.5]


def test_dry_run_warns_about_rows_that_the_worker_would_refuse(app):
    write("c.csv", "id;full_name;balance;joined\n1;A;1;31.01.2026\n2,5;B;2;01.02.2026\n")
    with pytest.warns(UserWarning, match=r"line 3 .* kwargs.id|1 rows would fail") as warnings:
        app.import_file("c.csv", "load", dry_run=True, types="id:decimal,balance:decimal,joined:day")
    assert len(warnings) == 2


def test_mostly_rejected_file_is_refused(spool):
    args = ("import", spool.write("a.csv", "n\n" + "1\n" * 490 + "x\n" * 600), "--job", "load", "--types", "n:int")
    spool.run(*args).ended(2, "510 of the first 1000 rows would be rejected, starting with line 492", "--allow-rejects")
    assert spool.store.queues() == []
    assert spool.imported(*args[1:], "--allow-rejects")["enqueued"] == 490


def test_dry_run_shows_the_first_jobs(spool):
    done = spool.run("import", spool.write("a.csv", "n,s\n" + "1,é\n" * 9), "--job", "load", "--dry-run")
    assert [line for line in done.err.splitlines() if "load(" in line] == [
        f"batchq: line {line}: load(n='1', s='é')" for line in (2, 3, 4)
    ]


def test_unknown_handler_causes_a_warning(app):
    with pytest.warns(UserWarning, match="this app has no handler 'lod'"):
        app.import_file(write("a.csv", "n\n1\n"), "lod", queue="elsewhere")


def test_durations_are_named_like_the_options_of_the_command(app):
    imported = app.import_file(write("a.csv", "n\n1\n2\n"), "keep", delay=60, retry_for=5)
    assert app.store.stats(imported.queue).counts["delayed"] == 2


def test_a_tagged_result_is_summarized_in_the_table_of_results(app):
    ratio = app.job(name="ratio", result=True)(lambda n: float("nan"))
    imported = app.import_file(write("numbers.csv", "n\n1\n"), ratio)
    assert [row[-1] for row in imported.results().rows] == ["<nan>"]
