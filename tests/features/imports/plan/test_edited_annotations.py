"""An edit of a handler's annotations repeats no finished file, and never leaves out a row silently."""

import warnings
from decimal import Decimal

import pytest

from batchq import ImportRefused, Retry, Snooze
from batchq.core.util.clock import SYSTEM
from tests.features.imports.converting import Color, Shop
from tests.features.imports.helpers import purge

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

FLOAT, DECIMAL = "n: int, amount: float", "n: int, amount: Decimal"
TABLE = "n,amount\n1,1.50\n2,2.50\n"
FILES = {
    "csv": (TABLE, {}),
    "headerless.csv": ("1,1.50\n2,2.50\n", {"header": False}),
    "ndjson": ('{"n": 1, "amount": "1.50"}\n{"n": 2, "amount": "2.50"}\n', {}),
}


@pytest.fixture
def shop(spool):
    return Shop(spool)


def imported_with_floats(shop, text=TABLE, **options):
    shop.deploy(FLOAT).send(text, **options)
    return shop.work()


@pytest.mark.parametrize("only_changed", [False, True])
@pytest.mark.parametrize("suffix", FILES)
def test_finished_file_is_skipped_until_it_is_restarted(place, suffix, only_changed):
    shop, (text, options) = Shop(place), FILES[suffix]
    options = options | {"name": f"in.{suffix}"}
    assert imported_with_floats(shop, text, **options) == [(1, 1.5), (2, 2.5)]
    first = shop.imported.id
    summary = shop.deploy(DECIMAL).send(text, only_changed=only_changed, **options)
    assert (summary.counts.earlier, shop.imported.id, shop.work()) == (2, first, [])
    assert "imported before" in shop.imported.warnings[0]
    shop.send(text, restart=True, **options)
    assert repr(shop.work()) == "[(1, Decimal('1.50')), (2, Decimal('2.50'))]"


def send_from(host, shop, text, **options):
    path = shop.place.folder / shop.place.write(f"{host}.csv", text)
    state_dir = str(shop.place.folder / host)
    return shop.app.import_file(path, "load", name="export", state_dir=state_dir, only_changed=True, **options)


@pytest.mark.gate
def test_second_host_skips_a_named_import(place):
    shop = Shop(place).deploy(FLOAT)
    first = send_from("a", shop, TABLE + "3,much\n")
    assert len(shop.work()) == 2
    second = send_from("b", shop.deploy(DECIMAL), TABLE + "3,much\n")
    counts = second.summary.counts
    assert (second.id, counts.earlier, counts.rejected, shop.work()) == (first.id, 2, 1, [])
    assert shop.app.get_import("export").id == first.id
    send_from("a", shop, TABLE + "3,much\n")
    assert shop.work() == []


def test_second_host_offers_a_dropped_duplicate_again(place):
    shop = Shop(place).deploy(FLOAT)
    shop.load.options(job_id="2").enqueue(2, 0.0)
    assert send_from("a", shop, TABLE, id_column="n").summary.counts.duplicates == 1
    second = send_from("b", shop.deploy(DECIMAL), TABLE, id_column="n")
    assert (second.summary.is_skipped, second.summary.counts.duplicates) == (False, 2)


def test_old_files_do_not_stop_their_folder(spool):
    def cron(annotation, *flags):
        source = f"@app.job\ndef load(n: int, amount: {annotation}): ...\n"
        spool.write(f"tasks_{annotation}.py", "import batchq\napp = batchq.App()\n" + source)
        files = sorted(path.name for path in spool.folder.glob("*.csv"))
        return spool.run("import", *files, "--app", f"tasks_{annotation}:app", "--job", "load", *flags)

    spool.write("1.csv", "n;amount\n1;1.200\n")
    cron("str")
    spool.write("2.csv", "n;amount\n2;19,90\n")
    preview = cron("float", "--only-changed", "--dry-run")
    assert "in all: 1 jobs would be enqueued + 1 enqueued by an earlier run" in preview.out
    done = cron("float")
    assert (done.code, done.err.count("--restart"), done.err.count("warning")) == (0, 1, 0)
    assert [job.kwargs["amount"] for job in spool.jobs()] == ["1.200", 19.9]


def test_ambiguous_file_is_still_refused_if_its_rows_would_run(shop):
    text = "n;amount\n1;1.200\n"
    shop.deploy("n: int, amount: str").send(text)
    purge(shop.place)
    with pytest.raises(ImportRefused, match="Cannot detect the decimal mark"):
        shop.deploy(DECIMAL).send(text, only_changed=True)


@pytest.mark.parametrize("versions", [[TABLE], [TABLE, TABLE + "3,3.50\n"]], ids=["last", "earlier"])
def test_skipped_file_names_the_table_of_its_dead_rows(shop, versions):
    shop.fatal = [2.5]
    ids = []
    for text in versions:
        imported_with_floats(shop, text, only_changed=True)
        ids.append(shop.imported.id)
    with pytest.warns(UserWarning, match=f"the 1 failed rows, import the table that `batchq imports {ids[0]} --failed"):
        shop.deploy(DECIMAL).send(versions[-1], only_changed=True)
    assert shop.work() == []


def test_skipped_file_no_longer_counts_a_corrected_row(shop):
    text = "n,amount\n1,1\n2,2.5\n"
    shop.deploy("n: int, amount: int").send(text)
    shop.work()
    assert shop.deploy(FLOAT).send(text, only_changed=True).counts.rejected == 1
    shop.correct()
    assert shop.work() == [(2, 2.5)]
    assert shop.send(text, only_changed=True).counts.rejected == 0


def test_purged_rows_run_after_an_edit(place):
    shop = Shop(place)
    shop.deploy(FLOAT).send(TABLE)
    purge(place)
    shop.deploy(DECIMAL).send(TABLE, only_changed=True)
    assert len(shop.work()) == 2


@pytest.mark.parametrize(("before", "after", "amount"), [("point", "comma", 1200), ("comma", "point", Decimal("1.2"))])
def test_corrected_option_applies_despite_an_edit(shop, before, after, amount):
    imported_with_floats(shop, "n;amount\n1;1.200\n", decimal=before)
    shop.deploy(DECIMAL).send("n;amount\n1;1.200\n", decimal=after, only_changed=True)
    assert shop.work() == [(1, amount)]


@pytest.mark.parametrize(("annotation", "cell", "value"), [("int", "5", 5), ("Color", "red", Color.RED)])
def test_rejected_row_runs_once_its_column_is_optional(shop, annotation, cell, value):
    text = f"n,value\n1,{cell}\n2,\n"
    shop.deploy(f"n: int, value: {annotation}").send(text)
    assert shop.work() == [(1, value)]
    shop.deploy(f"n: int, value: {annotation} | None").send(text, only_changed=True)
    assert shop.work() == [(2, None)]


def test_changed_file_names_the_columns_that_repeat_its_rows(shop):
    imported_with_floats(shop)
    [warning] = shop.deploy("n: int | None, amount: Decimal").send(TABLE + "3,3\n", only_changed=True).warnings
    assert "have changed since the last import: amount. " in warning
    assert len(shop.work()) == 3
    assert shop.send(TABLE + "3,4\n", only_changed=True).warnings == []
    assert shop.work() == [(3, 4)]


@pytest.mark.parametrize("suffix", FILES)
def test_skipped_file_outlives_its_record(shop, monkeypatch, suffix):
    text, options = FILES[suffix]
    options = options | {"name": f"in.{suffix}"}
    imported_with_floats(shop, text, **options)
    now_us = SYSTEM.now_us
    for day in 9, 50:
        monkeypatch.setattr(type(SYSTEM), "now_us", lambda _, day=day: now_us() + day * 86_400_000_000)
        shop.place.store.promote("default")
        shop.deploy("n: str, amount: str").send(text, only_changed=True, **options)
        assert (shop.imported.progress().state, shop.work()) == ("finished", [])
    with pytest.raises(ImportRefused, match="too long ago"):
        shop.send(text, **options)


def test_repeated_upload_warns_that_nothing_ran(place):
    shop = Shop(place).deploy(FLOAT)
    assert shop.send(TABLE).warnings == []
    with pytest.warns(UserWarning, match="give each upload a new name="):
        shop.send(TABLE)
    assert shop.imported.warnings == ["in.csv: this file was imported before, so its rows did not run again."]
    assert shop.send(TABLE, only_changed=True).warnings == []


def test_repeated_call_does_not_raise_if_warnings_are_errors(shop):
    shop.deploy(FLOAT).send(TABLE)
    with warnings.catch_warnings(action="error"):
        summary = shop.send(TABLE)
    assert (summary.counts.earlier, len(summary.warnings), len(shop.work())) == (2, 1, 2)


@pytest.mark.parametrize("interruption", [Retry(after=1), Snooze(1)], ids=["retry", "snooze"])
@pytest.mark.parametrize("is_own", [True, False])
def test_job_that_starts_again_warns_only_of_an_import_that_is_older_than_itself(shop, interruption, is_own):
    app, seen = shop.deploy(FLOAT).app, []

    @app.job(name="read")
    def read():
        seen.append(shop.send(TABLE).warnings)
        if len(seen) == 1:
            raise interruption

    with app.testing() as jobs:
        if not is_own:
            shop.send(TABLE)
            jobs.run_for("1m")
        read.enqueue()
        jobs.run_for("1m")
    assert list(map(len, seen)) == ([0, 0] if is_own else [1, 1])
