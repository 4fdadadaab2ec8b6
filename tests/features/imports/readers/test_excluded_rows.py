"""--exclude-rows, and the rules that the messages suggest for it."""

import gzip
import re
import shlex
import warnings
from contextlib import suppress
from datetime import date

import pytest
import xlwt

from batchq import ConfigError, ImportRefused
from tests.features.imports.converting import Shop
from tests.support.imports import interrupt, on
from tests.support.workbooks import xls, xlsx

HEADER = "Day,Payee,Amount\n"
ROWS = "2026-03-01,Bakery,4.20\n2026-03-02,Total Energies,61.00\n"
PAYEES = ["Bakery", "Total Energies"]
BOOK = ("--job", "book", "--types", "Day:day,Amount:decimal")
RULE = ("--exclude-rows", "Day=Total")


def payees(place):
    return [job.kwargs["Payee"] for job in place.jobs()]


def suggested(text):
    return shlex.split(" ".join(re.findall("--exclude-rows .*", text)))


@pytest.mark.parametrize(
    ("rule", "footer"),
    [
        ("Day=Total", "Total,,65.20"),
        (" day = Total ", "  Total ,,65.20"),
        ("1=Total", "Total"),
        ("Payee=Total", "2026-03-02,Total,65.20"),
        ("Day=Exported on *, at *", '"Exported on 2 March,\n2026, at noon"'),
        ("Day=[1] a?", "[1] a?"),
        ("Day=a=b", "a=b,,"),
        ("Day=", ",,65.20"),
    ],
)
def test_row_with_the_cell_is_counted_and_listed(spool, rule, footer):
    name = spool.write("in.csv", f"{HEADER}{ROWS}\n{footer}\n,,\n")
    done = spool.run("import", name, *BOOK, "--exclude-rows", rule)
    assert (done.code, payees(spool)) == (0, PAYEES)
    assert done.out == "in.csv: 2 jobs enqueued + 0 duplicates + 0 rejected + 1 excluded = 3 rows\n"
    assert "in.csv: excluded lines: 5\n" in done.err
    assert "warning" not in done.err


def test_summary_is_unchanged_if_no_row_is_excluded(spool):
    summary = spool.imported(spool.write("in.csv", HEADER + ROWS), *BOOK, "--exclude-rows", "Payee=Total")
    assert ("excluded" in summary, summary["enqueued"]) == (False, 2)


def test_many_excluded_rows_are_all_counted(spool):
    summary = spool.imported(spool.write("in.csv", HEADER + "x,y,1\nTotal,,1\n" * 300), "--job", "book", *RULE)
    assert (summary["enqueued"], summary["excluded"], summary["rows"]) == (300, 300, 600)
    assert "199, 201 and 200 more\n" in summary["err"]


@pytest.mark.parametrize("header", [True, False])
def test_empty_text_does_not_match_a_row_that_is_cut_off(spool, header):
    name = spool.write("in.csv", f"{HEADER if header else ''}{ROWS}2026-03-03,")
    summary = spool.imported(name, "--job", "book", "--header" if header else "--no-header", "--exclude-rows", "2=")
    assert (summary["code"], summary["rejected"]) == (1, 1)


def test_excluded_rows_affect_no_detection(spool):
    notes = "Note;Figures, as usual, are rounded, in part\n" * 5
    text = f"Day;Payee;Amount\n13.03.2026;Bakery;1.200\n14.03.2026;Florist;4,20\nTotal;;1204.20\n{notes}"
    summary = spool.imported(spool.write("in.csv", text), *BOOK, *RULE, "--exclude-rows", "Day=Note")
    assert (summary["code"], [job.kwargs["Amount"] for job in spool.jobs()]) == (0, ["1200", "4.20"])


def test_rule_uses_the_given_names_of_the_columns(spool):
    name = spool.write("in.csv", f"{ROWS}Total,,65.20\n")
    assert spool.imported(name, *BOOK, "--columns", "Day,Payee,Amount", *RULE)["excluded"] == 1


@pytest.mark.parametrize("write", [xlsx, xls])
def test_row_of_a_sheet_is_excluded(spool, write):
    rows = [["Statement"], ["Day", "Payee", "Amount"], [(date(2026, 3, 1), "dd/mm/yyyy"), "Bakery", 4.2]]
    summary = spool.imported(spool.write("in.book", write(Sheet=[*rows, ["Total", "", 4.2]])), *BOOK, *RULE)
    assert (summary["code"], summary["excluded"], payees(spool)) == (0, 1, ["Bakery"])


def test_total_whose_formula_has_no_result_is_excluded(spool):
    book = xls(Sheet=[["Day", "Payee", "Amount"], ["2026-03-01", "Bakery", 4.2], ["Total", "", xlwt.Formula("C2")]])
    summary = spool.imported(spool.write("in.xls", book), *BOOK, *RULE)
    assert (summary["code"], summary["excluded"]) == (0, 1)


@pytest.mark.process
def test_rows_of_a_stream_are_excluded(spool):
    summary = spool.imported("-", *BOOK, *RULE, stdin=gzip.compress(f"{HEADER}{ROWS}Total,,65.20\n".encode()))
    assert (summary["code"], summary["excluded"], payees(spool)) == (0, 1, PAYEES)


@pytest.mark.parametrize(
    ("name", "text", "rule", "problem"),
    [
        ("in.csv", HEADER + ROWS, "Date=Total", "'Date' is not the name or number of one column"),
        ("in.csv", HEADER + ROWS, "4=Total", "'4' is not the name or number of one column"),
        ("in.csv", HEADER + ROWS, "Day= ** ", "The text cannot be only *"),
        ("in.csv", HEADER + ROWS, "Total", "expected COLUMN=TEXT"),
        ("in.json", '[{"Day": "Total"}]', "Day=Total", "does not apply to json"),
    ],
)
def test_rule_that_cannot_apply_is_refused(spool, name, text, rule, problem):
    done = spool.run("import", spool.write(name, text), "--job", "book", "--ignore-extra", "--exclude-rows", rule)
    assert (done.code, problem in done.err, spool.jobs()) == (2, True, [])


def test_interrupted_import_resumes_only_with_the_same_rules(place):
    rows = "".join(f"2026-03-01,{number},1\nTotal,,1\n" for number in range(1200))
    name = place.write("in.csv", HEADER + rows)
    with on("moved", interrupt), suppress(KeyboardInterrupt):
        place.run("import", name, *BOOK, *RULE)
    refused = place.run("import", name, *BOOK, *RULE, "--exclude-rows", "Payee=7")
    assert (refused.code, "the options have changed (exclude_rows)" in refused.err) == (2, True)
    summary = place.imported(name, *BOOK, *RULE)
    assert (summary["code"], summary["earlier"] > 0, summary["excluded"]) == (0, True, 1200)
    assert payees(place) == list(map(str, range(1200)))


def test_rule_for_an_imported_file_ends_its_failures(place):
    name = place.write("in.csv", f"{HEADER}{ROWS}Total,,65.20\n")
    assert place.imported(name, *BOOK, "--only-changed")["code"] == 1
    for _ in range(2):
        summary = place.imported(name, *BOOK, "--only-changed", *RULE)
        assert (summary["code"], summary["enqueued"], summary["excluded"]) == (0, 0, 1)
        assert place.run("imports", summary["import"], "--json").json["rejected"] == 0
    place.write(name, f"{HEADER}{ROWS}2026-03-03,Gym,1\nTotal,,66.20\n")
    assert place.imported(name, *BOOK, "--only-changed", *RULE)["code"] == 0
    assert payees(place) == [*PAYEES, "Gym"]


def test_row_runs_once_its_rule_is_removed(place):
    name = place.write("in.csv", HEADER + ROWS)
    place.imported(name, *BOOK, "--only-changed", "--exclude-rows", "Payee=Total*")
    assert place.imported(name, *BOOK, "--only-changed")["enqueued"] == 1
    assert payees(place) == PAYEES


@pytest.mark.parametrize("in_table", [True, False])
def test_rejected_row_is_corrected_beside_excluded_ones(place, in_table):
    shop = Shop(place).deploy("day: date, payee: str, amount: int")
    text = f"{HEADER}Total,,0\n2026-03-01,Bakery,four\n2026-03-02,Gym,6\nTotal,,6\n"
    counts = shop.send(text, exclude_rows="Day=Total").counts
    assert (counts.excluded, counts.rows, len(shop.reasons())) == (2, 2, 1)
    if in_table:
        shop.correct(("four", "4"), exclude_rows=["Day=Total"])
    else:
        assert shop.send(text.replace("four", "4").replace(",,6", ",,10"), exclude_rows=["Day=Total"]).counts.excluded
    assert ([row[1] for row in shop.work()], shop.imported.progress().failed) == (["Gym", "Bakery"], 0)


def test_packs_leave_out_excluded_rows(place):
    shop = Shop(place).deploy("rows", batch=100)
    summary = shop.send(f"{HEADER}{ROWS}Total,,65.20\n", pack=True, exclude_rows="Day=Total")
    assert (summary.counts.enqueued, summary.counts.excluded, len(place.jobs())) == (2, 1, 1)
    assert "65.20" not in repr(place.jobs()[0].kwargs) + repr(place.jobs()[0].args)


@pytest.mark.parametrize("rules", [{"Day": "Total"}, [("Day", "Total")], 1])
def test_rules_of_another_type_are_refused(spool, rules):
    with pytest.raises(ConfigError, match="expected COLUMN=TEXT"):
        Shop(spool).deploy("day, payee, amount").send(HEADER + ROWS, exclude_rows=rules)


def test_unknown_column_is_refused_in_words_for_the_customer(spool):
    with pytest.raises(ImportRefused, match=r"^in.csv: 'Date' is not the name"):
        Shop(spool).deploy("day, payee, amount").send(HEADER + ROWS, exclude_rows="Date=Total")


@pytest.mark.parametrize(
    ("footer", "rules"),
    [
        ("Transactions,,65.20\n\nExported on 03/02/2026 at 10:15", ["Day=Transactions", "Day=Exported on * at *"]),
        ("2 transactions,,65.20", ["Day=* transactions"]),
        ("2026-03-31,Total balance,", ["Payee=Total balance"]),
        (",Netto,", ["Payee=Netto"]),
        (",,65.20", ["Day="]),
        ("2026-03-31,Closing balance,65.20", ["Payee=Closing balance"]),
        ("2026-03-01,Opening Balance,0\n2026-03-31,Sum,1", ["Payee=Opening Balance", "Payee=Sum"]),
        ('"It\'s for\ninformation only"', ["Day=It's for*"]),
    ],
)
def test_suggested_rules_leave_out_the_footer(spool, footer, rules):
    name = spool.write("in.csv", f"{HEADER}{ROWS}{footer}\n")
    told = spool.run("import", name, *BOOK, "--dry-run").err
    assert suggested(told)[1::2] == rules
    assert "to accept" not in told
    assert (spool.run("import", name, *BOOK, *suggested(told)).code, payees(spool)) == (0, PAYEES)


@pytest.mark.parametrize(
    "rows",
    [
        "2026-03-03,Florist,",
        "2026-03-03,Total Energies,",
        "2026-03-03,Flor",
        "2026-13-03,Florist,1",
        "2026-03-03,Florist,many",
        "unknown,Florist,1\n2026-03-04,Gym,1",
        "2026-03-03,Dim Sum House,",
        "2026-03-03,TOTAL 4411 PARIS,many\n2026-03-04,Gym,1",
    ],
)
def test_rejected_row_of_data_gets_no_rule(spool, rows):
    told = spool.run("import", spool.write("in.csv", f"{HEADER}{ROWS}{rows}\n"), *BOOK).err
    assert suggested(told) == []
    assert ("decimal? in --types" in told) == rows.endswith(",")


@pytest.mark.parametrize(("row", "rules"), [("KIT-400,Kit,", []), ("KIT-400,,", ["sku=KIT-400"])])
def test_rule_does_not_generalize_a_code(spool, row, rules):
    name = spool.write("in.csv", f"sku,name,qty\n1,Tea,1\n2,Rice,2\n{row}\n")
    assert suggested(spool.run("import", name, "--job", "book", "--types", "qty:int").err)[1::2] == rules


def test_row_at_which_a_strict_import_stops_is_not_taken_for_its_end(spool):
    told = spool.run("import", spool.write("in.csv", f"{HEADER}{ROWS},Pending,\n{ROWS}"), *BOOK, "--strict").err
    assert (suggested(told), "day? in --types" in told) == ([], True)


@pytest.mark.parametrize("rows", [ROWS, ""], ids=["imported", "refused"])
def test_subtotals_cause_no_advice_to_accept_their_cells(spool, rows):
    told = spool.run("import", spool.write("in.csv", HEADER + f"{rows},Subtotal,1\n" * 150), *BOOK).err
    assert (set(suggested(told)), "to accept" in told) == ({"--exclude-rows", "Payee=Subtotal"}, False)


def test_refusal_of_a_new_rule_names_the_one_remedy_that_works(spool):
    name = spool.write("in.csv", f"{HEADER}{ROWS}Total,,65.20\n")
    spool.run("import", name, *BOOK)
    told = (
        spool.run("import", name, *BOOK, *RULE)
        .ended(2, "changed (exclude_rows) since. Pass --only-changed to apply")
        .err
    )
    assert "table of failed rows" not in told
    spool.run("import", name, *BOOK, *RULE, "--only-changed").ended(0)
    spool.run("import", name, *BOOK, *RULE).ended(0)
    assert payees(spool) == PAYEES


def test_new_rule_warns_of_the_dead_rows_that_stay_in_the_last_import(spool):
    shop = Shop(spool).deploy("n: int")
    shop.fatal.append(1)
    shop.send("n\n1\n2\n99\n")
    shop.work()
    with pytest.warns(UserWarning, match=rf"1 dead rows stay in the last import \({shop.imported.id}\)"):
        shop.send("n\n1\n2\n99\n", only_changed=True, exclude_rows="n=99")


WITH_TOTAL = "n,color\n1,red\n2,pink\n3,red\nTotal,\n"


@pytest.fixture
def failing(place):
    """A finished import with a dead row and a rejected total."""
    shop = Shop(place).deploy("n: int, color: str")
    shop.fatal.append("pink")
    shop.send(WITH_TOTAL)
    shop.work()
    return shop


def test_new_rule_keeps_the_import_and_its_dead_rows(failing):
    first = failing.imported.id
    failing.send(WITH_TOTAL, exclude_rows="n=Total", only_changed=True)
    assert (failing.imported.id, failing.reasons()) == (first, ["Dead: refused", "skipped: the row is excluded"])
    failing.send(WITH_TOTAL.replace("pink", "green"), exclude_rows="n=Total")
    assert (failing.work(), failing.imported.progress().failed) == ([(2, "green")], 0)


@pytest.mark.parametrize("in_table", [True, False])
def test_correction_with_a_new_rule_ends_the_rejection_of_the_total(failing, in_table):
    if in_table:
        summary = failing.correct(("pink", "green"), exclude_rows="n=Total")
    else:
        summary = failing.send(WITH_TOTAL.replace("pink", "green"), exclude_rows="n=Total")
    assert (summary.counts.rejected, summary.counts.excluded) == (0, 1)
    assert (failing.work(), failing.imported.progress().failed) == ([(2, "green")], 0)


@pytest.mark.filterwarnings("ignore:.*may hold totals")
def test_row_beside_the_total_is_corrected_with_a_new_rule(spool):
    shop = Shop(spool).deploy("n: int, color: str")
    shop.send("n,color\n1,red\nfour,red\nTotal,\n")
    first = shop.imported.id
    shop.send("n,color\n1,red\n4,red\nTotal,\n", exclude_rows="n=Total")
    assert (shop.imported.id, shop.work(), shop.imported.progress().failed) == (first, [(1, "red"), (4, "red")], 0)


@pytest.mark.filterwarnings("ignore:.*may hold totals")
def test_rows_below_an_excluded_subtotal_are_compared_with_their_own_old_cells(spool):
    shop = Shop(spool).deploy("n: int, code: str")
    shop.send("n,code\n1,a\nTotal,\ntwo,b\n3,c\nfour,007\n5,e\n")
    shop.work()
    counts = shop.send("n,code\n1,a\nTotal,\n2,b\n3,c\n4,7\n5,e\n", exclude_rows="n=Total").counts
    assert (counts.rejected, shop.work()) == (1, [(2, "b")])


@pytest.mark.filterwarnings("ignore:.*may hold totals")
def test_row_below_an_excluded_subtotal_replaces_its_own_dead_job(spool):
    shop = Shop(spool).deploy("n: int, color: str")
    shop.fatal += ["pink", "grey"]
    shop.send("n,color\n1,red\nTotal,\n2,pink\n3,red\n4,grey\n5,red\n")
    shop.work()
    shop.send("n,color\n1,red\nTotal,\n3,red\n4,green\n5,red\n", exclude_rows="n=Total")
    assert shop.work() == [(4, "green")]
    assert [job.kwargs["n"] for job in shop.app.jobs(queue="default", state="dead")] == [2]


def test_corrected_row_is_not_excluded_for_its_old_cells(spool):
    shop = Shop(spool).deploy("n: int, color: str")
    shop.send("n,color\n1,red\n,blue\n")
    shop.send("n,color\n1,red\n3,blue\n", exclude_rows="n=")
    assert (shop.work(), shop.reasons()) == ([(1, "red"), (3, "blue")], [])


def test_doubtful_correction_of_a_row_that_matched_a_rule_is_reported(spool):
    shop = Shop(spool).deploy("n: int, code: str")
    shop.send("n,code\n1,a\n,007\n")
    counts = shop.send("n,code\n1,a\n3,7\n", exclude_rows="n=").counts
    assert (counts.rejected, counts.excluded, shop.imported.progress().rejected) == (1, 0, 1)


def test_dry_run_of_a_table_leaves_the_excluded_row_rejected(failing):
    imported = failing.imported
    assert failing.correct(exclude_rows="n=Total", dry_run=True).counts.excluded == 1
    assert imported.progress().rejected == 1


def test_edited_row_of_a_table_runs_although_it_matched_a_rule(failing):
    failing.correct(('"Total",""', '"4","blue"'), exclude_rows="n=Total")
    assert failing.work() == [(4, "blue")]


def test_rejected_row_is_reported_again_once_its_rule_is_removed(spool):
    name = spool.write("in.csv", f"{HEADER}{ROWS},Gym,1\n")
    for rule, code in ((), 1), (("--exclude-rows", "Day="), 0), ((), 1):
        assert spool.imported(name, *BOOK, "--only-changed", *rule)["code"] == code
    assert payees(spool) == PAYEES


def test_numbered_rule_does_not_hide_the_header_below_a_title(spool):
    name = spool.write("in.csv", f"Statement,,\n{HEADER}{ROWS}{HEADER}")
    assert (spool.imported(name, *BOOK, "--exclude-rows", "1=Day")["excluded"], payees(spool)) == (1, PAYEES)


def test_missing_value_of_a_real_row_is_still_explained_beside_a_total(spool):
    name = spool.write("in.csv", f"{HEADER}2026-03-01,Florist,\n{ROWS}2026-03-31,Total due,\n")
    told = spool.run("import", name, *BOOK).err
    assert (suggested(told), "decimal? in --types" in told) == (["--exclude-rows", "Payee=Total due"], True)


def test_rule_numbers_a_column_that_has_no_name(spool):
    name = spool.write("in.csv", ",Amount\na1,1\na2,2\nNet result,\n")
    told = spool.run("import", name, "--job", "book", "--types", "Amount:int", "--dry-run").err
    assert suggested(told) == ["--exclude-rows", "1=Net result"]


def test_warning_names_the_other_rows_that_its_rule_matches(spool):
    told = spool.run("import", spool.write("in.csv", "kind,n\nSum,1\nMean,2\nSum,3\n"), "--job", "book").err
    assert "To leave out such rows, including those in lines 4, use --exclude-rows kind=Sum\n" in told


def test_customer_is_not_shown_the_rule(spool):
    with warnings.catch_warnings(record=True) as raised:
        warnings.simplefilter("always")
        summary = Shop(spool).deploy("**row").send("Doc. No,n\n1,1\nTotal,1\n")
    assert summary.warnings == ["in.csv: line 3 has the cell 'Total' and may hold totals. It is read like any row."]
    assert str(raised[0].message).endswith("--exclude-rows 'Doc. No=Total' (In Python: exclude_rows=)")
