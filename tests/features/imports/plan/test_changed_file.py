"""The rule for a file whose content differs from its last import: a correction, new data, or only its changed rows."""

import json
import random
from unittest.mock import patch

import pytest

from batchq import App
from batchq.core.formats.states import State
from batchq.core.formats.steps import NewSteps, pack_step
from batchq.features.imports.corrections.correction import Correction
from batchq.features.imports.send.part import InputRun
from batchq.job import Retried, pack_error
from tests.features.imports.helpers import OPTIONS, load, work
from tests.support.imports import interrupt, on
from tests.support.terminal import Terminal


def rows(numbers, **changed):
    """Return a file with these ids. `n4="4,bad"` sets the qty and the state of row 4."""
    return "id,qty,state\n" + "".join(f"{n},{changed.get(f'n{n}', '1,ok')}\n" for n in numbers)


def counts(place):
    listed = place.run("imports", "--json").json
    return {
        key: listed[key] for key in ("rows", "completed", "rejected", "dead", "cancelled", "waiting") if listed[key]
    }


@pytest.mark.gate
@pytest.mark.parametrize("flags", [(), ("--id", "id"), ("--group-column", "id")])
def test_sorted_correction_runs_only_the_corrected_rows(place, flags):
    numbers = list(range(30))
    load(place, rows(numbers, n3="x,ok", n9="1,bad", n17="1,bad", n20="y,ok"), *flags).ended(1)
    work(place)
    random.Random(1).shuffle(numbers)
    load(place, rows(numbers, n20="y,ok"), *flags).ended(1, "corrects the failed rows")
    for job in place.jobs() if flags else ():
        assert job.kwargs["id"] in (job.id, job.group)
    assert work(place) == [3, 9, 17]
    load(place, rows(sorted(numbers, reverse=True)), *flags).ended(0)
    assert (work(place), counts(place)) == ([20], {"rows": 30, "completed": 30})


def test_one_of_two_equal_rows_is_corrected(spool):
    load(spool, rows([1, 2, 2], n2="1,bad"))
    work(spool)
    load(spool, rows([1, 2], n2="1,bad") + "2,1,ok\n").ended(0)
    assert (work(spool), counts(spool)["dead"]) == ([2], 1)


def test_ids_identify_a_correction_in_which_every_row_has_changed(spool):
    load(spool, rows([1, 2], n1="1,bad", n2="1,bad"), "--id", "id")
    work(spool)
    load(spool, rows([2, 1]), "--id", "id").ended(0)
    assert work(spool) == [1, 2]


def test_changed_row_runs_alone_if_it_may_replace_either_failed_row(spool):
    load(spool, rows(range(5), n1="1,bad", n2="1,bad"))
    work(spool)
    load(spool, rows([0, 2, 3, 4])).ended(0, "Only the changed rows")
    assert work(spool) == [2]


def test_row_that_was_corrected_in_the_table_can_stay_invalid_in_the_file(spool):
    load(spool, rows(range(4), n1="x,ok", n2="1,bad"), "--failed", "f.csv")
    spool.write("f.csv", (spool.folder / "f.csv").read_bytes().replace(b'"x"', b'"1"'))
    spool.run("import", "f.csv", *OPTIONS).ended(0)
    assert work(spool) == [0, 1, 3]
    load(spool, rows(range(4), n1="x,ok")).ended(0)
    assert work(spool) == [2]


def fail_once(place, *, compensates=False):
    place.store.register("default", "w", 60_000)
    [claim] = place.store.claim("default", "w", 1, 0).claims
    if compensates:
        entry = pack_step("step", "charge", 1, 0, b"1")
        place.store.append_steps("default", claim.id, NewSteps("w", claim.token, [entry], compensates=True))
    place.store.acknowledge("default", "w", [Retried(claim, 3_600_000, 5, pack_error("E", "no", attempt=1, at_ms=1))])


def retry_later(place, *flags, compensates=False):
    """Import three rows, of which row 1 waits for a retry and the others have completed."""
    load(place, rows([1, 2, 3], n1="1,bad"), *flags)
    fail_once(place, compensates=compensates)
    assert work(place) == [2, 3]


@pytest.mark.parametrize("flags", [(), ("--id", "id")])
def test_corrected_row_replaces_a_job_that_waits_for_a_retry(place, flags):
    retry_later(place, *flags)
    load(place, rows([1, 2, 3], n1="2,bad"), *flags).ended(0)
    fail_once(place)
    for expected in ([1], []):
        load(place, rows([3, 2, 1]), *flags).ended(0)
        assert work(place) == expected
    assert counts(place) == {"rows": 3, "completed": 3}


def test_corrected_row_replaces_a_durable_job_that_waits_for_a_retry(place):
    retry_later(place, compensates=True)
    load(place, rows([1, 2, 3])).ended(0)
    assert (work(place), place.jobs(state=State.DELAYED)) == ([1], [])


def test_retrying_job_keeps_its_place_in_a_sequence(spool):
    retry_later(spool, "--sequence-column", "id")
    load(spool, rows([1, 2, 3]), "--sequence-column", "id").ended(1, "once it is dead")
    assert (work(spool), len(spool.jobs(state=State.DELAYED))) == ([], 1)


def test_row_survives_an_interruption_after_its_job_was_cancelled(spool):
    retry_later(spool)
    with patch.object(Correction, "_enqueue", side_effect=KeyboardInterrupt):
        load(spool, rows([1, 2, 3])).ended(130)
    assert spool.jobs(state=State.DELAYED) == []
    load(spool, rows([1, 2, 3])).ended(0)
    assert work(spool) == [1]


def test_interrupted_correction_runs_each_row_once(spool):
    load(spool, rows(range(6), n1="1,bad", n2="x,ok", n4="1,bad"))
    work(spool)
    with patch.object(Correction, "_enqueue", side_effect=KeyboardInterrupt):
        load(spool, text := rows([5, 4, 3, 2, 1, 0])).ended(130)
    first = work(spool)
    load(spool, text).ended(0)
    assert first
    assert sorted(first + work(spool)) == [1, 2, 4]


@pytest.mark.parametrize("has_digests", [True, False])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (rows([7]), [7]),
        (rows(range(5), n2="1,bad"), [0, 1, 3, 4]),
        (rows(range(4), n0="2,ok"), [0, 1, 2, 3]),
    ],
    ids=["other rows", "grown", "mended and changed"],
)
def test_dead_row_does_not_stop_a_nightly_export(spool, has_digests, text, expected):
    load(spool, rows(range(4), n2="1,bad"))
    work(spool)
    for digests in () if has_digests else spool.folder.rglob("*.rows"):
        digests.unlink()
    load(spool, text).ended(0, "counts as new data", "1 failed rows")
    assert work(spool) == expected


def test_rejected_row_does_not_stop_a_file_without_a_common_row(spool):
    load(spool, rows([1, 2]) + "total\n")
    work(spool)
    load(spool, rows([3, 4]) + "total\n").ended(1, "counts as new data")
    assert work(spool) == [3, 4]


def test_jobs_that_have_not_started_are_not_replaced(spool):
    load(spool, rows([1, 2]))
    load(spool, rows([1, 3])).ended(0, "1 of the 2 rows repeat its last import")
    assert work(spool) == [1, 1, 2, 3]


def test_rows_that_repeat_another_file_of_the_handler_cause_a_warning(spool):
    load(spool, rows(range(10)))
    spool.write("copy.ndjson", "".join(json.dumps({"state": "ok", "qty": 1, "id": str(n)}) + "\n" for n in (8, 9, 10)))
    spool.run("import", "copy.ndjson", *OPTIONS).ended(0, "warning: copy.ndjson: 2 of the 3 rows repeat", "in.csv")
    assert "repeat" not in spool.run("import", "copy.ndjson", "--job", "other").err


@pytest.mark.process
@pytest.mark.parametrize(("answer", "code", "expected"), [("", 2, []), ("changed", 0, [0, 2]), ("all", 0, [0, 1, 2])])
def test_terminal_asks_about_new_data_while_rows_are_failing(spool, answer, code, expected):
    load(spool, rows(range(3), n2="1,bad"))
    work(spool)
    spool.write("in.csv", rows(range(3), n0="2,ok"))
    with Terminal(spool.command("import", "in.csv", *OPTIONS), spool.env(), spool.folder) as terminal:
        terminal.until("or stop")
        terminal.press(answer + "\n")
        assert terminal.wait() == code, terminal.text
    assert work(spool) == expected


def test_only_changed_makes_a_full_export_incremental(place):
    days = [
        (rows([1, 2, 3]), [1, 2, 3]),
        (rows([4, 3, 2, 1, 1], n2="2,ok"), [1, 2, 4]),
        (rows([4, 3, 2, 1, 1], n2="2,ok"), []),
        (rows([3, 4]), []),
        (rows([1, 2, 3]), [1, 2]),
    ]
    for text, expected in days:
        load(place, text, "--only-changed").ended(0)
        assert work(place) == expected


def test_only_changed_accepts_an_unchanged_file_whatever_its_age_and_options(spool):
    load(spool, rows([1, 2]))
    work(spool)
    load(spool, rows([1, 2]), "--only-changed", "--max-attempts", "2").ended(0)
    assert work(spool) == []


def test_changed_row_with_a_known_id_is_not_reported_as_imported(spool):
    load(spool, rows([1, 2]), "--id", "id")
    done = load(spool, rows([1, 2], n2="5,ok"), "--id", "id", "--only-changed")
    assert "1 duplicates" in done.out
    assert "was imported before" not in done.err


def test_only_changed_runs_the_rows_that_were_held_back(spool):
    flags = ("--sequence", "all", "--halt-on-dead", "--only-changed")
    load(spool, rows([1, 2, 3], n2="x,ok"), *flags).ended(1)
    work(spool)
    load(spool, rows([1, 2, 3, 4]), *flags).ended(0)
    assert work(spool) == [2, 3, 4]


@pytest.mark.gate
def test_interrupted_import_of_changed_rows_resumes_without_the_option(spool):
    load(spool, rows(range(600, 700)))
    with on("moved", interrupt):
        load(spool, rows(range(1200)), "--only-changed").ended(130)
    for _ in range(2):
        load(spool, rows(range(1200))).ended(0)
    assert work(spool) == list(range(1200))


def test_only_changed_runs_every_row_without_digests(spool):
    load(spool, rows([1]))
    next(spool.folder.rglob("*.rows")).unlink()
    load(spool, rows([1, 2]), "--only-changed").ended(0, "every row is enqueued, because")
    assert work(spool) == [1, 1, 2]
    load(spool, rows([1, 2]), "--only-changed", "--restart").refused(2, "either")


def test_import_file_enqueues_only_changed_rows(spool):
    app, path = App(spool.url), spool.folder / "in.csv"
    path.write_text(rows([1, 2]))
    app.import_file(path, "load")
    path.write_text(rows([2, 3]))
    found = app.import_file(path, "load", only_changed=True).summary.counts
    assert (found.enqueued, found.earlier) == (1, 1)


@pytest.mark.gate
def test_dropped_rows_are_offered_again_after_an_interruption(place):
    numbers, flags = range(1000), ("--only-changed", "--id", "id")
    load(place, rows([5, 700]), *flags).ended(0)
    work(place)
    with on("moved", interrupt):
        load(place, text := rows(numbers, n5="2,ok", n700="2,ok"), *flags).ended(130)
    for _ in range(2):
        load(place, text, *flags).ended(0, "2 new or changed rows were NOT enqueued", "leave out --id")
    assert len(work(place)) == 998
    for expected in ([5, 700], []):
        assert "warning" not in load(place, text, "--only-changed").ended(0).err
        assert work(place) == expected


@pytest.mark.gate
def test_correction_offers_dropped_rows_again(spool):
    load(spool, rows([1]), "--id", "id")
    load(spool, rows([1, 2, 3], n1="2,ok", n2="1,bad"), "--id", "id", "--only-changed")
    work(spool)
    text = rows([1, 2, 3], n1="2,ok")
    load(spool, text, "--id", "id", "--only-changed").ended(0, "corrects", "1 new or changed rows were NOT")
    assert work(spool) == [2]
    for expected in ([1], []):
        load(spool, text, "--only-changed").ended(0)
        assert work(spool) == expected


def test_file_that_returns_after_its_correction_runs_again(spool):
    for text, expected in ((rows([1, 2], n2="1,bad"), [1]), (rows([1, 2]), [2]), (rows([1, 2], n2="1,bad"), [1])):
        load(spool, text).ended(0)
        assert work(spool) == expected


def test_only_changed_does_not_replace_a_retry_with_another_row_of_its_group(spool):
    retry_later(spool, "--group", "all")
    load(spool, rows([4, 2, 3]), "--group", "all", "--only-changed").ended(0)
    assert (work(spool), len(spool.jobs(state=State.DELAYED))) == ([4], 1)


@pytest.mark.gate
@pytest.mark.parametrize("has_retry", [False, True])
def test_correction_reads_only_the_failing_jobs(place, has_retry):
    load(place, rows(range(1000), n900="x,ok")).ended(1)
    if has_retry:
        fail_once(place)
    monitor = type(place.store.monitor())
    with (
        patch.object(monitor, "read", autospec=True, side_effect=monitor.read) as read,
        patch.object(monitor, "outlines", autospec=True, side_effect=monitor.outlines) as outlines,
    ):
        load(place, rows(range(1000))).ended(0, "corrects")
    assert len({job_id for call in read.call_args_list for job_id in call.args[2]}) == has_retry
    assert outlines.called == has_retry


@pytest.mark.gate
def test_file_that_returns_runs_again_without_a_state_file(place):
    for day, (qty, expected) in enumerate([(1, [1]), (2, [1]), (1, [1]), (1, []), (2, [1]), (1, [1]), (1, [])]):
        load(place, rows([1], n1=f"{qty},ok"), "--state-dir", f"state{day}").ended(0)
        assert work(place) == expected, day


@pytest.mark.filterwarnings("ignore:.*this file was imported before")
def test_file_that_returns_runs_again_in_a_test(tmp_path):
    app, path, loaded = App(), tmp_path / "in.csv", []

    @app.job
    def store_row(qty, **_):
        loaded.append(qty)

    with app.testing() as jobs:
        for qty in "1211211":
            path.write_text(rows([1], n1=f"{qty},ok"))
            app.import_file(path, store_row)
            jobs.run_pending()
    assert "".join(loaded) == "12121"


@pytest.mark.gate
def test_duplicates_whose_reply_was_lost_are_not_promised_to_the_next_import(place):
    flags, text = ("--only-changed", "--id", "id"), rows(range(1000), n5="2,ok", n700="2,ok")
    load(place, rows([5, 700]), *flags)
    work(place)
    with patch.object(InputRun, "dropped", side_effect=KeyboardInterrupt):
        load(place, text, *flags).ended(130)
    load(place, text, *flags).ended(0, "1 new or changed rows were NOT", "1 duplicates cannot be identified")
    work(place)
    load(place, text, "--only-changed").ended(0)
    assert work(place) == [700]


def test_dropped_rows_are_offered_again_after_an_import_that_sent_nothing(spool):
    load(spool, rows([1]), "--id", "id")
    load(spool, text := rows([1, 2], n1="2,ok"), "--id", "id", "--only-changed")
    first = spool.run("imports", "--json").lines[0]["id"]
    load(spool, rows([]), "--id", "id").ended(0)
    assert f'"{first}"' not in load(spool, text, "--id", "id", "--only-changed", "--json").ended(0).out


@pytest.mark.parametrize("flags", [("--only-changed",), ()])
def test_new_data_warns_that_a_retry_keeps_its_old_values(spool, flags):
    retry_later(spool)
    load(spool, rows([1, 2, 3, 4], n1="2,ok"), *flags).ended(
        0, "1 rows of the last import are being retried", "overwrite newer"
    )


def test_empty_export_with_the_header_of_the_last_import_is_accepted(spool):
    header = "id,qty,2026-01,sha-256\n"
    load(spool, header).refused(2, "--header")
    load(spool, header + "a,1,2,b\n").ended(0)
    assert "warning" not in load(spool, header).ended(0).err
    load(spool, "id,qty,2026-01,950.00\n").refused(2, "--header")


def test_dry_run_counts_the_changed_rows(spool):
    load(spool, rows(range(3))).ended(0)
    for count in (0, 2, 3):
        done = load(spool, rows(range(3 + count)), "--only-changed", "--dry-run").ended(0)
        assert f"{count} jobs would be enqueued + 3 enqueued" in done.out
        assert done.err.count(": load(") == count
    load(spool, rows(range(6)), "--only-changed").ended(0)
    assert work(spool) == list(range(6))


@pytest.mark.gate
def test_corrected_row_is_not_advised_to_be_corrected_again(spool):
    flags = ("--only-changed", "--failed", "f.csv")
    load(spool, rows(range(3), n1="x,ok"), *flags).ended(1, "Correct them")
    spool.write("f.csv", (spool.folder / "f.csv").read_bytes().replace(b'"x"', b'"1"'))
    spool.run("import", "f.csv", *OPTIONS).ended(0)
    spool.run("import", "f.csv", *OPTIONS).ended(0, "1 rows no longer fail")
    for count, given in ((3, flags[:1]), (4, flags), (5, flags[:1])):
        done = load(spool, rows(range(count), n1="x,ok"), *given).ended(0, "its correction has been imported")
        assert "correct them" not in done.err.lower()
    load(spool, rows(range(6), n1="x,ok", n5="x,ok"), *flags).ended(1, "Correct them")
    assert "warning" not in load(spool, rows(range(7)), "--only-changed").ended(0).err


def test_hosts_keep_their_own_files_at_one_path_apart(spool):
    for host, numbers in (("a", [1]), ("b", [7]), ("a", [1, 2]), ("b", [7, 8])):
        done = load(spool, rows(numbers), "--only-changed", "--state-dir", host).ended(0)
        assert ("pass --name" in done.err) == (len(numbers) == 2)
    assert work(spool) == [1, 2, 7, 8]
