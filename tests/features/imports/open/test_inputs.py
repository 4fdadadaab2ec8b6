"""Importing the sample files in `inputs/`, and empty files."""

import json
import stat

import pytest

from batchq.core.formats.states import State
from tests.support.imports import ImportFolder

#: File name -> (number of jobs, rejected lines, exit code).
EXPECTED: dict[str, tuple[int, list[int], int]] = {
    "bigints.ndjson": (5, [6, 7, 8], 1),
    "dupkeys.ndjson": (2, [2, 3, 4, 5], 1),
    "bom.csv": (3, [], 0),
    "bom.ndjson": (2, [], 0),
    "multiline_crlf.csv": (6, [], 0),
    "ragged.csv": (4, [3, 5, 8], 1),
    "multi.ndjson.gz": (9, [], 0),
    "truncated.ndjson.gz": (264, [], 1),
    "blank_lines.ndjson": (5, [], 0),
    "broken_middle.ndjson": (7, [4, 7, 9], 1),
    "all_broken.ndjson": (0, [1, 2, 3, 4], 1),
    "empty.csv": (0, [], 0),
    "header_only.csv": (0, [], 0),
}


@pytest.mark.parametrize("name", EXPECTED)
def test_sample_file_gives_the_expected_jobs_rejects_and_exit_code(spool: ImportFolder, name: str) -> None:
    check_sample(spool, name)


def test_sample_files_are_imported_into_every_store(place: ImportFolder) -> None:
    """Parsing does not depend on the store, so two files are enough."""
    check_sample(place, "ragged.csv")
    for job in place.jobs():
        assert place.store.purge("default", State.PENDING, [job.id]) == 1
    check_sample(place, "broken_middle.ndjson")


def check_sample(place: ImportFolder, name: str) -> None:
    """Import a sample file and compare the outcome with its entry in EXPECTED."""
    enqueued, reported, code = EXPECTED[name]
    done = place.imported(place.take(name), "--job", "echo")
    assert (done["enqueued"], done["rejected"], done["code"]) == (enqueued, len(reported), code), done
    assert len(place.jobs()) == enqueued
    rejects = place.folder / f"{name}.rejects.ndjson"
    assert rejects.exists() == bool(reported)
    if reported:
        lines = [json.loads(line) for line in rejects.read_bytes().splitlines()]
        assert [line["line"] for line in lines] == reported
        assert all(line["reason"] for line in lines)
        assert stat.S_IMODE(rejects.stat().st_mode) == 0o600


def test_invalid_header_is_refused_with_every_bad_column_listed(spool: ImportFolder) -> None:
    done = spool.run("import", spool.take("dup_header.csv"), "--job", "echo")
    done.refused(2, "column 7 has no name", "'queue' (column 2)", "'n' (column 3)", "' note' (column 6)")
    assert spool.store.queues() == []


def test_integers_up_to_64_bits_are_imported_exactly(place: ImportFolder) -> None:
    place.imported(place.take("bigints.ndjson"), "--job", "echo")
    values = [job.kwargs["payload"]["big"] for job in place.jobs()]
    assert values == [2**53 - 1, 2**53 + 1, 2**63 - 1, 2**63, 2**64 - 1]
    assert all(type(value) is int for value in values)


@pytest.mark.process
def test_cell_text_is_preserved_from_files_and_pipes(spool: ImportFolder) -> None:
    notes = [
        "two\nlines with LF",
        "two\r\nlines with CRLF",
        'she wrote "stop" twice, with a comma',
        "  blanks kept  ",
        "",
        "last row has no newline",
    ]
    name = spool.take("multiline_crlf.csv")
    data = (spool.folder / name).read_bytes()
    spool.imported(name, "--job", "echo")
    spool.imported("-", "--job", "echo", "--format", "csv", "-q", "piped", stdin=data)
    for queue in ("default", "piped"):
        jobs = spool.jobs(queue)
        assert [job.kwargs["note"] for job in jobs] == notes
        assert [job.kwargs["n"] for job in jobs] == ["1", "2", "3", "4", "5", "6"]
    spool.imported(spool.take("bom.csv"), "--job", "echo", "-q", "bom")
    assert [job.kwargs for job in spool.jobs("bom")][1] == {
        "handler": "echo",
        "queue": "trial",
        "n": "2",
        "note": "a mark \ufeff inside",
    }


@pytest.mark.process
@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("nothing.ndjson", b""),
        ("bom.csv", b"\xef\xbb\xbf"),
        ("newline.csv", b"\n"),
        ("header.csv", b"a,b"),
        ("array.json", b"[]"),
        ("nothing.json", b""),
        ("nothing.gz", b""),
        ("blank", b" \n\t\n"),
    ],
)
def test_empty_input_succeeds_with_zero_jobs(spool: ImportFolder, name: str, data: bytes) -> None:
    done = spool.run("import", spool.write(name, data), "--job", "echo", "--dry-run").ended(0)
    assert "0 jobs would be enqueued" in done.out
    if name == "bom.csv":
        assert spool.run("import", "-", "--job", "echo", stdin=data).ended(0).out.startswith("stdin: 0 jobs enqueued")
