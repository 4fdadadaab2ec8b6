"""Files that customers upload: their owners, any host, imports inside jobs, and the text for a page."""

import io
import json
import os
import pickle
import warnings

import openpyxl
import pytest
from arro3.core import Array, DataType, Table
from arro3.io import write_parquet

from batchq import App, ConfigError, ImportRefused, ImportStopped, Middleware, Snooze, current_metadata
from batchq.context import CurrentJob
from tests.features.imports.helpers import load, ndjson, work
from tests.support.imports import interrupt, on
from tests.support.pools import rig  # noqa: F401
from tests.support.servers import flavours, free_port
from tests.support.waiting import until
from tests.support.workbooks import xlsx

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

ACME, INITECH = ({"metadata": {"tenant": name}} for name in ("acme", "initech"))
FAILING = "id,qty,state\n1,1,ok\n2,many,ok\n3,1,bad\n"


def table(count):
    return "id,qty\n" + "".join(f"{n:05},1\n" for n in range(count))


def first_version(id: str, qty: int, state: str = "ok"): ...
def second_version(id: str, qty: int, state: str = "fine", size: int = 0) -> None: ...


class Site:
    def __init__(self, place, function=first_version, **options):
        self.place, self.app = place, App(place.url, prefix=place.prefix, fallback=False)
        self.app.job(name="load", **options)(function)

    def upload(self, data, name="1/stock.csv", host="a", **options):
        path = self.place.folder / self.place.write("saved", data)
        options = {"types": "handler", "state_dir": str(self.place.folder / host)} | options
        return self.app.import_file(path, "load", name=name, **options)


def corrected(imported):
    return b"".join(imported.failed().csv()).replace(b'"many"', b'"2"').replace(b'"bad"', b'"ok"')


def test_metadata_reaches_the_rows_and_the_callback(tmp_path):
    app, seen = App(), []

    class Tenants(Middleware):
        def before_enqueue(self, job):
            job.metadata.update(tenant=None, request="r1")

    @app.job
    def row(id, qty):
        seen.append(current_metadata()["tenant"])

    @app.job
    def done(batch):
        seen.append((batch["name"], app.get_import(batch["id"]).progress().source, current_metadata()))

    app.add_middleware(Tenants())
    (path := tmp_path / "a.csv").write_text(table(2))
    with app.testing() as jobs:
        app.import_file(path, row, name="1/a.csv", on_complete=done.options(queue="other"), metadata={"tenant": "9%d"})
        jobs.run_pending()
    assert seen == ["9%d", "9%d", ("a.csv", "1/a.csv", {"tenant": "9%d", "request": "r1"})]


def test_command_adds_metadata_to_rows_and_envelopes(spool):
    flags = ("--metadata", '{"tenant": 7}')
    load(spool, table(1), *flags).ended(0)
    lines = ndjson({"job": "a"}, {"job": "a", "group": "g", "metadata": {"tenant": 8, "more": 1}})
    spool.run("import", spool.write("e.ndjson", lines), "--envelope", *flags).ended(0)
    found = sorted((job.group, job.metadata["tenant"], "more" in job.metadata) for job in spool.jobs())
    assert found == [("", 7, False), ("", 7, False), ("g", 7, True)]


@pytest.mark.parametrize("text", ["acme", "[1]", '{"import_line": 1}', json.dumps({"a": "x" * 512})])
def test_invalid_metadata_is_refused(spool, text):
    load(spool, table(1), "--metadata", text).refused(2, "metadata")


@pytest.mark.parametrize("corrector", [{}, {"group": "acme", **ACME}], ids=["operator", "owner"])
def test_only_the_owner_or_an_operator_corrects_an_import(place, corrector):
    site = Site(place)
    first = site.upload(FAILING, group="acme", **ACME)
    work(place)
    for other in ({"group": "initech", **ACME}, {"group": "acme", **INITECH}):
        with pytest.raises(ImportRefused, match="another owner") as refusal:
            site.upload(corrected(first), "2/failed.csv", **other)
        assert first.id not in str(refusal.value)
        assert site.app.get_import(first.id, **other) is site.app.get_import("1/stock.csv", **other) is None
    assert place.jobs() == []
    site.upload(corrected(first), "3/failed.csv", "b", **corrector)
    assert [(job.group, job.metadata["tenant"]) for job in place.jobs()] == [("acme", "acme")] * 2
    assert site.app.get_import("3/failed.csv", **corrector).id == first.id


def test_other_owners_and_names_are_not_compared(spool):
    site = Site(spool)
    with warnings.catch_warnings(action="error"):
        for name, owner in (("1/a.csv", ACME), ("1/a.csv", INITECH), ("2/a.csv", ACME), (None, INITECH | {"group": 1})):
            assert site.upload(FAILING, name, **owner).summary.counts.enqueued == 2


@pytest.mark.parametrize("name", [None, "stock"])
def test_file_of_another_group_is_not_compared(spool, name):
    site = Site(spool)
    groups = (None, "acme", "acme", "initech")
    sent = [site.upload(table(count), name, group=group, only_changed=True) for count, group in enumerate(groups, 1)]
    assert [one.summary.counts.enqueued for one in sent] == [1, 2, 1, 4]
    assert "another group" in str(sent[-1].warnings)


def test_unique_keys_of_owners_do_not_collide(spool):
    site = Site(spool, unique=True)
    uploads = [site.upload(table(1), str(n), **owner) for n, owner in enumerate((ACME, INITECH, ACME))]
    assert [one.summary.counts.enqueued for one in uploads] == [1, 1, 0]


@pytest.mark.gate
@pytest.mark.slow_variants("csv-a|json-b|extra-a")
@pytest.mark.parametrize("host", "ab")
@pytest.mark.parametrize("kind", ["csv", "json", "extra"])
def test_import_survives_a_new_parameter(spool, host, kind):
    data = {
        "csv": table(600),
        # The first version rejects the first row.
        "json": ndjson({"id": "-1", "qty": 1, "size": 2}, *({"id": str(n), "qty": 1} for n in range(600))),
        "extra": table(600).replace("\n", ",size\n"),
    }[kind]
    with on("sending", lambda: spool.jobs() and interrupt(), once=False), pytest.raises(KeyboardInterrupt):
        Site(spool).upload(data, ignore_extra=kind == "extra")
    resumed = Site(spool, second_version).upload(data, host=host, ignore_extra=kind == "extra")
    assert (resumed.summary.counts.earlier, work(spool)) == (480, list(range(600)))


@pytest.mark.gate
def test_other_host_does_not_repeat_an_interrupted_import_with_other_options(place):
    site = Site(place)
    with on("moved", interrupt), pytest.raises(KeyboardInterrupt):
        site.upload(table(600), restart=True)
    with pytest.raises(ConfigError, match="options have changed"):
        site.upload(table(600), host="b", priority=1)
    assert site.upload(table(600), host="b").summary.counts.earlier == 480


@pytest.mark.parametrize("place", flavours()[:1], indirect=True)
def test_unwritable_default_folder_is_replaced_by_a_temporary_one(place, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(place.folder))
    path = place.folder / place.write("a.csv", table(3))
    with App(place.url, prefix=place.prefix, spool=f"{path}/spool", fallback=False) as app:
        assert [app.import_file(path, "load").summary.counts.enqueued for _ in range(2)] == [3, 0]


IN_A_JOB = """
import pathlib, tempfile
from batchq.features.imports.send import starvation
starvation.IDLE_S = starvation.MAX_SNOOZE_S = 0

@app.job
def row(id, qty): ...

@app.job
def read(text):
    with tempfile.TemporaryDirectory() as folder:
        (path := pathlib.Path(folder, "a.csv")).write_text(text)
        app.import_file(path, row, max_pending=1, restart=True)

@app.job
async def aread(text):
    pathlib.Path("b.csv").write_text(text)
    await app.aimport_file("b.csv", row, max_pending=1, name="b")
"""


@pytest.mark.parametrize("handler", ["read", pytest.param("aread", marks=pytest.mark.slow)])
def test_import_gives_the_only_worker_to_its_rows(rig, handler):  # noqa: F811
    rig.app(IN_A_JOB)
    rig.enqueue(handler, table(500))
    rig.start(n=1)
    assert rig.until_counts(pending=0, active=0, delayed=0, dead=0).totals["completed"] == 501


@pytest.mark.slow
def test_import_waits_for_its_pool_to_grow(rig):  # noqa: F811
    rig.app(IN_A_JOB + "starvation.MIN_SNOOZE_S = starvation.MAX_SNOOZE_S = 3600")
    rig.start("-n", "1:2")
    until(rig.store.masters, "the report of the pool")
    rig.enqueue("read", table(500))
    assert rig.until_counts(pending=0, active=0, delayed=0, dead=0).totals["completed"] == 501


@pytest.mark.parametrize(
    ("serving", "importing", "is_paused", "pool", "snoozes"),
    [
        ("", "a", False, {}, False),
        ("b", "a", False, {}, False),
        ("ab", "a", False, {}, False),
        ("a", "a", True, {}, False),
        ("a", "a", False, {"processes": 2}, False),
        ("a", "a", False, {"processes": 1, "max_processes": 2}, False),
        ("ab", "ab", False, {"processes": 2, "max_processes": 2}, True),
    ],
    ids=["no workers", "other pool", "free worker", "paused", "starting", "growing", "deadlock"],
)
def test_import_snoozes_only_if_imports_hold_every_worker(
    place, monkeypatch, serving, importing, is_paused, pool, snoozes
):
    place.store.publish("master", {"id": "master", "queues": ["rows"], **pool}, 600_000)
    monkeypatch.setattr("batchq.features.imports.send.starvation.IDLE_S", 0)
    monkeypatch.setattr("batchq.features.imports.send.starvation.HELD_MS", 600_000)
    site = Site(place, queue="rows")
    store, read = site.app.store, site.app.job(name="read")(lambda: None)
    site.upload(table(1))
    for worker in serving:
        store.register("rows", worker, 600_000)
    if is_paused:
        place.run("pause", "rows").ended(0)
    monkeypatch.setattr("batchq.client.producer.Producer.sleep", lambda *_: interrupt())
    # Reading up to the full queue takes five seconds.
    clock = site.app.producer.clock
    late, monotonic = [], clock.monotonic
    monkeypatch.setattr(type(clock), "monotonic", lambda _: monotonic() + sum(late))
    for worker in importing:
        read.enqueue()
        store.register("default", worker, 600_000)
        [claim] = store.claim("default", worker, 1, 0).claims
        job = CurrentJob(claim.id, "default", "read", claim.token, 1, 1, 0, 0)
        monkeypatch.setattr("batchq.features.imports.session.job_here", lambda job=job: job)
        with on("sending", lambda: late.append(5)), pytest.raises((Snooze, KeyboardInterrupt)) as ended:
            site.upload(table(1), worker, max_pending=1)
    assert (ended.type is Snooze) == snoozes
    assert not snoozes or 15_000 <= ended.value.after_ms <= 30_000


def test_page_can_cancel_before_any_row_is_enqueued(place):
    site = Site(place)
    cancel = on("moved", lambda: site.app.get_import("1/stock.csv", **ACME).cancel())
    with cancel, pytest.raises(ImportStopped, match=r"^1/stock.csv: the import was cancelled$"):
        site.upload(FAILING, **ACME)
    assert place.jobs() == []


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["csv", "xlsx"])
def test_progress_follows_the_rows_and_does_not_fall_when_resumed(spool, monkeypatch, kind):
    monkeypatch.setattr("batchq.features.imports.reports.tracker.SAVE_S", 0)
    site, seen = Site(spool), []
    data = table(3000) if kind == "csv" else xlsx(A=[line.split(",") for line in table(3000).split()])

    def look():
        seen.append(site.app.get_import("1/stock.csv").progress())
        if len(seen) == 3:
            interrupt()

    with on("moved", look, once=False):
        with pytest.raises(KeyboardInterrupt):
            site.upload(data)
        site.upload(data, host="b")
    assert [one.part for one in seen] == sorted(one.part for one in seen)
    # The reader is one chunk ahead of the store.
    assert all(-100 < 3000 * one.part - one.rows < 580 for one in seen)


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (
            "id,size\na,1\n",
            (
                "the columns do not match. Unknown columns: size. Missing columns: qty, state. "
                "To change the file, rename or delete the unknown columns, and add the missing ones."
            ),
        ),
        ("<html><body></body></html>", "The file is HTML or XML. Save it as CSV or xlsx."),
        (
            xlsx(A=[["id"]], B=[["id"]]),
            "The workbook has several sheets: A, B. To change the file, delete or hide all sheets but one.",
        ),
        (
            "a@b.de,1\nc@d.de,2\n",
            "The first row (a@b.de, 1) looks like data, not like a header. Put the column names in the first row.",
        ),
        (
            "id;qty\na;1,200\n",
            (
                "Cannot detect the decimal mark of column 'qty': '1,200' can be read in more than one way. "
                "Write numbers like 1200 or 1200.5."
            ),
        ),
        (
            "qty,id\n1,Привет мир\n".encode("cp1251"),
            (
                "Line 2 is not UTF-8, so its letters are ambiguous. "
                'Save the file as "CSV UTF-8" or xlsx, or name its encoding.'
            ),
        ),
        (
            "id,qty,qty\na,1,2\n",
            (
                "Invalid header: 'qty' (column 2), 'qty' (column 3) have the same name. "
                "Give each column a name of its own."
            ),
        ),
    ],
    ids=["columns", "html", "sheets", "no header", "decimal mark", "encoding", "repeated name"],
)
def test_refusal_is_text_for_the_customer(spool, data, text):
    with pytest.raises(ImportRefused) as refusal:
        Site(spool).upload(data)
    assert str(pickle.loads(pickle.dumps(refusal.value))) == f"1/stock.csv: {text}"
    assert " --" in refusal.value.__notes__[0]


def workbook(*rows):
    """Unlike `xlsx`, this stores #DIV/0! as an error."""
    book, file = openpyxl.Workbook(), io.BytesIO()
    for row in rows:
        book.active.append(row)
    book.save(file)
    return file.getvalue()


def parquet_with_nan():
    columns = {"id": Array(["1", "2"], DataType.string()), "qty": Array(["1", "many"], DataType.string())}
    columns["margin"] = Array([float("nan")] * 2, DataType.float64())
    write_parquet(Table.from_pydict(columns), file := io.BytesIO())
    return file.getvalue()


IGNORED = {
    "unnamed": "id,qty,\n1,1,check\n2,many,this\n,,too\n",
    "repeated": "note,id,Note,qty,note\na,1,b,1,c\nd,2,e,many,f\n",
    "named like data": "id,qty,a@b.de\n1,1,c@d.de\n2,many,e@f.de\n",
    "errors": workbook(["id", "x", "qty"], [1, "#DIV/0!", 1], [2, "=A1", "many"], [None, "#N/A"]),
    "beside the table": workbook(["id", "qty"], [1, 1, None, "check"], [2, "many", "#N/A"], [None, None, "a"]),
    "parquet": parquet_with_nan(),
}


@pytest.mark.parametrize("kind", IGNORED)
def test_ignored_columns_refuse_and_reject_nothing(spool, kind):
    site = Site(spool)
    imported = site.upload(IGNORED[kind], ignore_extra=True)
    assert (imported.summary.counts.enqueued, imported.summary.counts.rejected) == (1, 1)
    assert "are ignored" in " ".join(imported.warnings)
    assert site.upload(IGNORED[kind], ignore_extra=True).summary.counts.earlier == 1
    site.upload(corrected(imported), "2.csv", ignore_extra=True)
    assert [job.kwargs for job in spool.jobs()] == [{"id": "1", "qty": 1}, {"id": "2", "qty": 2}]


def test_ignore_extra_still_checks_the_handlers_columns(spool):
    site = Site(spool)
    with pytest.raises(ImportRefused, match="differ only in"):
        site.upload("id,qty,Qty\n1,1,2\n", ignore_extra=True)
    for name, data in enumerate([workbook(["id", "qty"], [1, 1], ["#N/A", 1]), "id,qty\n1,1\n2,1,5\n"]):
        assert site.upload(data, name, ignore_extra=True).summary.counts.rejected == 1


def test_import_that_began_by_checking_ignored_columns_resumes_so(spool, monkeypatch):
    site = Site(spool)
    data = workbook(["id", "qty", "x"], [0, 1, "#N/A"], *([n, 1] for n in range(1, 500)))
    with monkeypatch.context() as patch, on("moved", lambda: spool.jobs() and interrupt(), once=False):
        patch.setattr("batchq.features.imports.open.opener.InputOpener._left_out", lambda *_: set())
        with pytest.raises(KeyboardInterrupt):
            site.upload(data, ignore_extra=True)
    assert site.upload(data, ignore_extra=True).summary.counts.rejected == 1
    assert [int(job.kwargs["id"]) for job in spool.jobs()] == list(range(1, 500))


def test_state_folder_is_listed_once_a_day(spool, monkeypatch):
    site, folder = Site(spool), spool.folder / "a"
    site.upload(table(1), "first")
    [old] = folder.glob("*.rows")
    listed, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))
    site.upload(table(2), None)
    assert str(folder) not in listed
    for path in folder.iterdir():
        os.utime(path, (0, 0))
    site.upload(table(3), "third")
    assert not old.exists()


def test_fixed_options_accept_varied_files(spool):
    site = Site(spool)
    options = {"ignore_extra": True, "rename": {"Count": "qty"}, "drop": "secret", "sheet": "A", "delimiter": ","}
    site.upload(xlsx(A=[["ID", "Count"], ["1", 1]]), "1.xlsx", **options)
    imported = site.upload("id,Notes,qty\n2,Total,1\n3,,many\n", "2.csv", **options)
    assert site.app.get_import("2.csv").warnings == imported.warnings
    assert imported.warnings == [
        "2.csv: line 2 has the cell 'Total' and may hold totals. It is read like any row.",
        "2.csv: these columns are ignored: Notes",
    ]
    site.upload(corrected(imported), "3.csv", **options)
    assert work(spool) == [1, 2, 3]
    with pytest.raises(ImportRefused, match="expected the columns id, qty, state, found only a, b"):
        site.upload("a,b\n1,2\n", "4.csv", **options)


@pytest.mark.parametrize("options", [{}, {"id_column": "path", "ignore_extra": True}])
@pytest.mark.parametrize(
    ("data", "rows"), [("", 0), ("\n", 0), ("path,SHA-256\n", 0), ("path,sha256\na,b\n,\nc,d\n", 2)]
)
def test_empty_files_and_rows_are_accepted(spool, data, rows, options):
    def checksum(path: str, sha256: str): ...

    counts = Site(spool, checksum).upload(data, **options).summary.counts
    assert (counts.enqueued, counts.rejected) == (rows, 0)


def test_dry_run_of_changed_rows_needs_no_store(tmp_path):
    (path := tmp_path / "a.csv").write_text(table(2))
    with (
        App(f"redis://127.0.0.1:{free_port()}", spool=str(tmp_path / "spool"), enqueue_timeout="100ms") as app,
        pytest.warns(UserWarning, match="counts every row"),
    ):
        assert app.import_file(path, "load", dry_run=True, only_changed=True, retry_for=0).summary.counts.enqueued == 2


def test_wrong_arguments_are_explained():
    with pytest.raises(TypeError, match=r"unknown option 'id'.*id_column"):
        App().import_file("a.csv", "load", id="sku")
    with pytest.raises(TypeError, match="found an open file"):
        App().import_file(io.BytesIO(), "load")


def test_rejected_rows_log_one_warning_with_a_command_and_without_their_values(spool, caplog):
    def logged():
        found = [record.getMessage() for record in caplog.records if "rows_rejected" in record.getMessage()]
        caplog.clear()
        return found

    site = Site(spool)
    data = table(5) + "a,secret\nb,many\n"
    site.upload(table(5), name="clean.csv")
    site.upload(data, dry_run=True)
    assert logged() == []

    imported = site.upload(data)
    [line] = logged()
    assert "file=1/stock.csv rows=2" in line
    assert "secret" not in line
    _, *command = line.split("`")[1].split()
    spool.run(*command).ended(0)
    reasons = str(list(openpyxl.load_workbook(spool.folder / command[-1]).active.values))
    assert "expected a whole number, found 'secret'" in reasons

    site.upload(corrected(imported), name="2/failed.csv")
    [line] = logged()
    assert "rows=1" in line
    assert imported.id in line
    site.upload(corrected(imported).replace(b'"secret"', b'"3"'), name="3/failed.csv")
    assert logged() == []

    with pytest.raises(ImportStopped):
        site.upload(data, name="strict.csv", strict=True)
    [line] = logged()
    assert "rows=1" in line
