"""A spreadsheet respells the completed rows of a file in which the user has corrected a failed one."""

import pytest

from tests.features.imports.helpers import OPTIONS, load, work

REFUSAL = "--failed failed.xlsx", "--restart", "Nothing was enqueued"


def export(value, failed="2,many,x,ok", more=""):
    return f"id,qty,value,state\n1,1,{value},ok\n{failed}\n3,1,x,ok\n{more}"


def corrected(value, more=""):
    return export(value, "2,2,x,ok", more)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("19.90", "19.9"),
        ("02134", "2134"),
        ('"1,200.50"', "1200.5"),
        ('"12,500"', "12500"),
        ('"-1,234,567"', "-1234567"),
        ('"1.234,50"', '"1234,5"'),
        ("12.500", "12500"),
        ("12.500", "12.5"),
        (".50", "0.5"),
        ("-0.00", "0"),
        ("12e3", "12000"),
        ("7%", "7.00%"),
        ("$1000.50", '"$1,000.50"'),
        ("52.52000712345675", "52.5200071234568"),
        ("false", "FALSE"),
        ("2026-01-31", "1/31/2026"),
        ("2026-01-31 08:15:59", "31.01.26 08:15"),
        ("4006381333931", "4.00638E+12"),
        ("Łódź", "?ód?"),
    ],
)
def test_file_that_differs_in_failed_rows_and_spelling_is_refused(spool, old, new):
    load(spool, export(old))
    assert work(spool) == [1, 3]
    load(spool, corrected(new)).ended(2, *REFUSAL)
    assert work(spool) == []


@pytest.mark.parametrize("flags", [(), ("--only-changed",)])
@pytest.mark.parametrize("failed", ["2,many,x,ok", "2,2,x,bad"], ids=["rejected", "dead"])
def test_refusal_lasts_until_the_user_restarts(place, failed, flags):
    load(place, export("19.90", failed), *flags)
    work(place)
    for _ in range(2):
        load(place, corrected("19.9"), *flags).ended(2, *REFUSAL)
    load(place, corrected("19.9"), "--restart").ended(0)
    assert work(place) == [1, 2, 3]


def test_sorted_copy_is_refused(spool):
    load(spool, export("19.90"))
    header, *rows = corrected("19.9").splitlines(keepends=True)
    load(spool, header + "".join(reversed(rows))).ended(2, *REFUSAL)


@pytest.mark.parametrize("value", ["19.90", "19.9"])
@pytest.mark.parametrize(
    ("failed", "wrong", "right"),
    [("2,many,x,ok", b"many", b"2"), ("2,2,x,bad", b"bad", b"ok")],
    ids=["rejected", "dead"],
)
def test_row_that_was_corrected_in_the_table_still_counts_as_failed(spool, failed, wrong, right, value):
    load(spool, export("19.90", failed))
    work(spool)
    spool.run("imports", spool.run("imports", "--json").json["id"], "--failed", "f.csv")
    spool.write("f.csv", (spool.folder / "f.csv").read_bytes().replace(wrong, right))
    spool.run("import", "f.csv", *OPTIONS).ended(0)
    assert work(spool) == [2]
    load(spool, corrected(value)).ended(2, *REFUSAL)
    assert work(spool) == []


def test_dead_row_that_was_corrected_in_the_original_can_change_again(spool):
    load(spool, export("x", "2,2,x,bad"))
    work(spool)
    load(spool, corrected("x")).ended(0)
    assert work(spool) == [2]
    load(spool, export("x", "2,3,x,ok")).ended(0)
    assert work(spool) == [1, 2, 3]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("10.00", "100.00"),
        ("1.5", "1500"),
        ("smith", "Smith"),
        ("202701100001", "202701110001"),
        ("52.5200071", "52.5200074"),
    ],
)
def test_export_with_a_real_change_runs(spool, old, new):
    load(spool, export(old))
    work(spool)
    load(spool, corrected(new), "--only-changed").ended(0)
    assert work(spool) == [1, 2]


@pytest.mark.parametrize(
    ("text", "ran"), [(corrected("5", more="4,1,x,ok\n"), [1, 2, 4]), (export("5"), [1])], ids=["grown", "uncorrected"]
)
def test_respelled_export_runs_if_it_has_grown_or_corrects_nothing(spool, text, ran):
    load(spool, export("5.0"))
    work(spool)
    load(spool, text, "--only-changed")
    assert work(spool) == ran
