"""The file that receives the rejected rows of an import."""

import json

import pytest

from tests.support.imports import ImportFolder


def test_rejected_row_can_be_corrected_and_imported_with_columns(spool: ImportFolder) -> None:
    name = spool.write("rows.csv", "a,b\n1,2\n3\n")
    spool.imported(name, "--job", "echo")
    [line] = (spool.folder / f"{name}.rejects.ndjson").read_bytes().splitlines()
    corrected = spool.write("corrected.csv", json.loads(line)["raw"] + ",4\n")
    spool.imported(corrected, "--job", "echo", "--columns", "a,b")
    assert [job.kwargs for job in spool.jobs()] == [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}]


@pytest.mark.parametrize("encoding", ["cp1251", "koi8-r", "utf-16", "shift_jis"])
def test_rejected_row_is_decoded_with_the_encoding_of_the_file(spool: ImportFolder, encoding: str) -> None:
    name = spool.write("rows.csv", "имя,b\nЮля\n".encode(encoding))
    spool.imported(name, "--job", "echo", "--encoding", encoding)
    [line] = (spool.folder / f"{name}.rejects.ndjson").read_bytes().splitlines()
    assert json.loads(line) == {
        "file": name,
        "line": 2,
        "reason": "expected 2 cells (имя, b), found 1",
        "raw": "Юля",
    }


def test_rejects_file_represents_undecodable_and_long_rows(spool: ImportFolder) -> None:
    """The original bytes are kept unless the file was transcoded. Long rows are cut at a character boundary."""
    long = "é" * 40_000
    spool.write("bytes.csv", b"a,b\n1,\xff\n")
    spool.write("wide.csv", "a,b\n1,é".encode("utf-16") + b"\x00\xd8")
    spool.write("long.csv", f"a,b\n{long}\n")
    found = []
    for name in ("bytes.csv", "wide.csv", "long.csv"):
        spool.imported(name, "--job", "echo", "--encoding", "utf-8")
        [line] = (spool.folder / f"{name}.rejects.ndjson").read_bytes().splitlines()
        found.append({key: value for key, value in json.loads(line).items() if key.startswith("raw")})
    assert found == [
        {"raw": "1,\xff", "raw_is": "latin-1"},
        {"raw": "1,é\ufffd"},
        {"raw": long[: 32 << 10], "raw_bytes": 80_000},
    ]


def test_rejects_file_does_not_overwrite_another_file_or_follow_a_symlink(spool: ImportFolder) -> None:
    name = spool.write("rows.csv", "a\n1\n1,2\n")
    spool.write("mine.txt", "mine\n")
    spool.run("import", name, "--job", "echo", "--rejects", "mine.txt").refused(2, "not a rejects file")
    (spool.folder / "rows.csv.rejects.ndjson").symlink_to("mine.txt")
    spool.run("import", name, "--job", "echo").refused(2, "--rejects")
    assert (spool.folder / "mine.txt").read_text() == "mine\n"
    old = spool.write("old.ndjson", '{"file":"x"}\n')
    spool.run("import", old, "--job", "echo", "--rejects", old).refused(2, "is the file that is imported")
    assert (spool.folder / old).exists()
    assert spool.store.queues() == []


def test_several_files_share_a_total_and_a_rejects_file(spool: ImportFolder) -> None:
    names = [spool.write(f"{n}.csv", f"a\n{n}\n1,2\n") for n in range(3)]
    done = spool.run("import", *names, "--job", "echo", "--rejects", "all.ndjson", "--json").ended(1)
    *each, total = (line for line in done.lines if line["event"] != "progress")
    assert [(entry["file"], entry["rows"], entry["rejected"]) for entry in each] == [(name, 2, 1) for name in names]
    assert (total["event"], total["enqueued"], total["rejected"], total["rows"]) == ("total", 3, 3, 6)
    kept = [json.loads(line) for line in (spool.folder / "all.ndjson").read_bytes().splitlines()]
    assert [(entry["file"], entry["line"]) for entry in kept] == [(name, 3) for name in names]


@pytest.mark.parametrize("flags", [(), ("--rejects", "bad.ndjson")])
def test_command_skips_the_rejects_file_of_another_of_its_files(spool, flags):
    spool.write("monday.ndjson", '{"id": 1}\n{"id": \n')
    for _ in range(2):
        files = sorted(path.name for path in spool.folder.glob("*.ndjson"))
        done = spool.run("import", *files, "--job", "load", *flags)
    [rejects] = set(files) - {"monday.ndjson"}
    assert f"{rejects}: skipped" in done.err
    assert len(spool.jobs()) == 1
    assert spool.imported(rejects, "--job", "load")["enqueued"] == 1
