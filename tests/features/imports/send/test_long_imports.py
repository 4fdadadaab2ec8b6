"""Imports that outlast their idempotency keys or their results."""

import asyncio
import os

import pytest

from batchq import App
from batchq.core.util.clock import SYSTEM
from batchq.job import Completed
from tests.features.imports.helpers import OPTIONS, load, ndjson, work
from tests.support.imports import interrupt, on

ROWS = "id,qty\n" + "".join(f"{n},1\n" for n in range(1000))


@pytest.fixture
def set_day(monkeypatch):
    """Set this host's clock, which is also that of a spool."""
    now_us = SYSTEM.now_us
    return lambda day: monkeypatch.setattr(type(SYSTEM), "now_us", lambda _: now_us() + day * 86_400_000_000)


def load_until_full(place, limit, *flags):
    with on("full", interrupt):
        load(place, ROWS, "--max-pending", str(limit), *flags)


@pytest.mark.parametrize("host", [(), ("--state-dir", "other")])
@pytest.mark.gate
def test_resuming_without_progress_does_not_extend_the_time_to_resume(place, set_day, host):
    for day in 0, 5:
        set_day(day)
        load_until_full(place, 500)
    set_day(9)
    load(place, ROWS, *host).refused(2, "too long ago")
    assert len(place.jobs()) == 480


@pytest.mark.parametrize("host", [(), ("--state-dir", "other")])
@pytest.mark.gate
def test_progress_extends_the_time_to_resume(spool, set_day, host):
    load_until_full(spool, 500)
    set_day(5)
    load_until_full(spool, 970)
    set_day(9)
    load(spool, ROWS, *host).ended(0)
    assert len(spool.jobs()) == 1000


@pytest.mark.gate
def test_import_that_never_had_room_can_be_resumed(spool, set_day):
    spool.imported(spool.write("other.csv", ROWS), *OPTIONS)
    for day in 0, 5:
        set_day(day)
        load_until_full(spool, 500)
    set_day(9)
    load(spool, ROWS).ended(0)
    assert len(spool.jobs()) == 2000


@pytest.mark.gate
def test_progress_in_one_queue_does_not_extend_the_time_of_another(spool, set_day):
    name = spool.write("in.ndjson", ndjson(*({"job": "a", "queue": "b" if n else "a"} for n in range(1000))))
    for day, limit in (0, "500"), (5, "970"):
        set_day(day)
        with on("full", interrupt):
            spool.run("import", name, "--envelope", "--max-pending", limit)
    set_day(9)
    spool.run("import", name, "--envelope").refused(2, "too long ago")


@pytest.mark.gate
def test_scheduled_strict_import_repeats_no_row(spool, set_day):
    for day in 0, 5, 9, 40, 70:
        set_day(day)
        done = load(spool, ROWS + "1000,x\n", "--strict")
        assert spool.store.stats("default").counts["pending"] == 960
    done.refused(2, "too long ago")


def load_folder(place, *flags):
    """Import all days' files, and date the state files that this writes by the test's clock."""
    names = sorted(path.name for path in place.folder.glob("day-*.csv"))
    before = {path: path.stat().st_mtime_ns for path in place.folder.glob("state/*")}
    done = place.run("import", *names, *OPTIONS, "--state-dir", "state", *flags)
    for path in place.folder.glob("state/*"):
        if path.stat().st_mtime_ns != before.get(path):
            os.utime(path, (SYSTEM.now_us() / 1e6,) * 2)
    return done


@pytest.mark.parametrize("flags", [(), ("--strict",)])
def test_old_files_of_a_folder_neither_stop_newer_ones_nor_run_again(spool, set_day, flags):
    for day in 0, 8, 40, 70:
        set_day(day)
        spool.write(f"day-{day:02}.csv", f"id,qty\n{day},1\n")
        done = load_folder(spool, *flags)
        assert work(spool) == [day]
    done.ended(2, "day-00.csv: An import of this file finished too long ago", "3 of 4 files", "--only-changed")


def test_old_corrected_file_neither_stops_newer_ones_nor_runs_again(spool, set_day):
    for cell, rows in ("x", [100]), ("1", [101]):
        spool.write("day-00.csv", f"id,qty\n100,1\n101,{cell}\n")
        load_folder(spool)
        assert work(spool) == rows
    for day in 40, 70, 110:
        set_day(day)
        spool.store.promote("default")
        spool.write(f"day-{day:03}.csv", f"id,qty\n{day},1\n")
        done = load_folder(spool)
        assert work(spool) == [day]
    done.ended(2, "day-00.csv: This file was imported before, as a correction")


@pytest.mark.parametrize("days", [(1, 8, 9, 16), (3, 6, 9, 12)])
def test_corrected_file_of_a_folder_exits_with_0_after_its_import_has_expired(spool, set_day, days):
    spool.write("day-00.csv", "id,qty\n100,1\n101,x\n")
    load_folder(spool, "--only-changed", "--failed", "failed.csv").ended(1)
    spool.write("failed.csv", (spool.folder / "failed.csv").read_bytes().replace(b'"x"', b'"1"'))
    spool.run("import", "failed.csv", *OPTIONS).ended(0)
    assert work(spool) == [100, 101]
    for day in days:
        set_day(day)
        spool.store.promote("default")
        load_folder(spool, "--only-changed", "--follow").ended(0)
        assert work(spool) == []


def test_follow_fails_if_every_file_of_a_folder_is_old(spool, set_day):
    for number in 1, 2:
        spool.write(f"day-{number}.csv", f"id,qty\n{number},1\n")
    load_folder(spool).ended(0)
    set_day(8)
    load_folder(spool, "--follow").ended(2, "2 of 2 files")


@pytest.mark.parametrize("refusal", ["was interrupted too long ago", "options have changed"])
def test_other_refusals_stop_a_folder(spool, set_day, refusal):
    spool.write("day-0.csv", ROWS)
    if "interrupted" in refusal:
        with on("full", interrupt):
            load_folder(spool, "--max-pending", "500")
    else:
        load_folder(spool, "--id", "id").ended(0)
    work(spool)
    set_day(8)
    spool.write("day-8.csv", "id,qty\n8,1\n")
    load_folder(spool).ended(2, refusal)
    assert work(spool) == []


@pytest.mark.parametrize("is_async", [False, True])
def test_results_say_how_many_have_expired(tmp_path, caplog, is_async):
    app = App("memory:")

    @app.job(rate="1/h", result="90m")
    def echo(n):
        return n

    (tmp_path / "in.csv").write_text("n\n1\n2\n3\n")
    with app.testing() as jobs:
        imported = app.import_file(tmp_path / "in.csv", echo)
        jobs.run_for("70m")
        assert len(list(imported.results().rows)) == 2
        assert "results_missing" not in caplog.text
        jobs.run_for("1h")
        assert len(list(imported.results().rows)) == 3
        jobs.run_for("1h")
        table = asyncio.run(imported.aresults()) if is_async else imported.results()
        assert next(table.rows)[-1] == "3"
    assert "2 of 3 results are missing" in caplog.text
    assert "result='4h'" in caplog.text


@pytest.mark.parametrize("earlier", [["1,bad"], ["x,ok", "1,bad"]], ids=["dead row", "dead correction"])
def test_correction_after_eight_days_runs_only_the_corrected_row(spool, set_day, earlier):
    start = "id,qty,state\n0,1,ok\n1,1,ok\n2,"
    for cells in earlier:
        load(spool, start + cells)
        work(spool)
    set_day(8)
    spool.store.promote("default")
    load(spool, start + "1,ok").ended(0, "corrects the failed rows")
    assert work(spool) == [2]


@pytest.mark.parametrize(
    ("day", "flags", "code", "rows"),
    [(6, [], 0, []), (8, [], 2, []), (8, ["--only-changed"], 0, []), (8, ["--restart"], 0, [0, 1])],
)
def test_late_file_that_only_lacks_its_dead_row_needs_a_choice(spool, set_day, day, flags, code, rows):
    tidied = "id,qty,state\n0,1,ok\n1,1,ok\n"
    load(spool, tidied + "2,1,bad\n")
    work(spool)
    set_day(day)
    spool.store.promote("default")
    load(spool, tidied, *flags).ended(code, *(["--only-changed", "--restart"] if code else []))
    assert work(spool) == rows


def test_refusal_of_a_late_sorted_file_does_not_say_that_rows_are_missing(spool, set_day):
    load(spool, "id,qty,state\n1,1,ok\n0,1,ok\n2,1,bad\n")
    work(spool)
    set_day(8)
    load(spool, "id,qty,state\n0,1,ok\n1,1,ok\n2,1,bad\n").ended(2, "no new or changed rows", "--restart")


def test_only_changed_calls_on_complete_only_for_new_content(spool, set_day):
    def night(day):
        set_day(day)
        spool.store.promote("default")
        load_folder(spool, "--only-changed", "--on-complete", "report").ended(0)
        spool.store.register("default", "w", 60_000)
        reports = 0
        while claims := spool.store.claim("default", "w", 100, 0).claims:
            reports += sum(b'"report"' in claim.row for claim in claims)
            spool.store.acknowledge("default", "w", list(map(Completed, claims)))
        return reports

    spool.write("day-00.csv", "id,qty\n1,1\n")
    assert [night(day) for day in (0, 1, 8, 9, 17, 40)] == [1, 0, 0, 0, 0, 0]
    spool.write("day-00.csv", "id,qty\n1,2\n")
    assert night(50) == 1
