"""A byte order mark decides a text's encoding, then the option. Any other text must be UTF-8."""

import gzip
import json

import pytest

from batchq.features.imports.readers.rows import InputRefused
from tests.support.imports import Reader, split


@pytest.mark.parametrize(
    ("encoding", "declared"),
    [
        ("utf-8-sig", None),
        ("utf-16", None),
        ("utf-32", None),
        ("utf-16-le", "utf-16-le"),
        ("utf-8-sig", "cp1252"),
        ("utf-16", "cp1252"),
        ("utf-16-le", None),
        ("utf-16-be", None),
        ("cp1252", "cp1252"),
        ("shift_jis", "shift_jis"),
        ("iso2022_jp", "iso2022_jp"),
        ("cp037", "cp037"),
    ],
)
@pytest.mark.parametrize("kind", ["csv", "ndjson", "json"])
def test_marked_or_declared_encoding_is_decoded(read: Reader, encoding: str, declared: str | None, kind: str) -> None:
    text = (
        "Größe"
        if encoding in ("cp1252", "cp037")
        else "値段"
        if "jp" in encoding or "jis" in encoding
        else "Größe 値段"
    )
    row = {"a": text, "b": "2"}
    written = {
        "csv": f"a,b\r\n{text},2\r\n",
        "ndjson": f'{{"a":"{text}","b":"2"}}\n',
        "json": f'[{{"a":"{text}",\n"b":"2"}}]\n',
    }[kind]
    assert read.values(f"f.{kind}", written.encode(encoding), encoding=declared) == [row]


@pytest.mark.parametrize("encoding", ["shift_jis", "cp932", "gbk", "gb18030", "big5", "johab", "iso2022_jp", "utf-16"])
def test_bracket_and_backslash_bytes_inside_multibyte_characters_are_not_json_syntax(
    read: Reader, encoding: str
) -> None:
    rows = [{"a": text.encode(encoding, "ignore").decode(encoding)} for text in ("表ソ能", "俓乗侺", "許功蓋", "갂갛")]
    written = json.dumps(rows, ensure_ascii=False).encode(encoding)
    assert read.values("f.json", written, encoding=encoding) == rows


@pytest.mark.parametrize("encoding", ["utf-16", "utf-32", "shift_jis", "cp1252"])
@pytest.mark.parametrize("kind", ["csv", "ndjson", "json"])
def test_invalid_character_rejects_only_its_row(read: Reader, encoding: str, kind: str) -> None:
    wrong = {"utf-16": b"\x00\xd8", "utf-32": b"\x00\xd8\x00\x00", "shift_jis": b"\x85", "cp1252": b"\x81"}[encoding]
    lines = {
        "csv": ["a\n", "1\n", "x<", ">\n", "3\n"],
        "ndjson": ['{"a":"1"}\n', '{"a":"<', '>"}\n', '{"a":"3"}'],
        "json": ['[{"a":"1"},{"a":"<', '>"},', '{"a":"3"}]'],
    }[kind]
    before, after = "".join(lines).split("<>")
    # Keep only the first byte order mark.
    bom_size = len("".encode(encoding))
    data = before.encode(encoding) + wrong + after.encode(encoding)[bom_size:]
    good, bad = split(read(f"f.{kind}", data, encoding=encoding))
    assert [row["a"] for row in good] == ["1", "3"]
    assert [f"invalid {encoding}" in reason for _, reason in bad] == [True]


def test_truncated_utf16_rejects_only_the_last_row(read: Reader) -> None:
    good, bad = split(read("f.csv", "a,b\n1,2\n3,4\n".encode("utf-16")[:-1]))
    assert good == [{"a": "1", "b": "2"}]
    assert bad == [(3, "invalid utf-16 at line 3")]


def test_unknown_encoding_is_refused(read: Reader) -> None:
    for name in ("klingon", "base64", "utf-9", ""):
        with pytest.raises(InputRefused, match="Unknown encoding"):
            read("f.csv", b"a\n1\n", encoding=name)


def column(words, encoding):
    return "\n".join(["name", *words.split(), ""]).encode(encoding)


@pytest.mark.parametrize(
    ("encoding", "words"),
    [("cp1252", "Ann Müller"), ("cp1250", "Ann Horáčková"), ("cp1251", "Ann Москва"), ("cp932", "Ann 東京都")],
)
def test_other_text_is_refused_until_its_encoding_is_given(read, encoding, words):
    with pytest.raises(InputRefused, match=f"Line 3 is not UTF-8.*--encoding.*{encoding}"):
        read("f.csv", column(words, encoding))
    assert [row["name"] for row in read.values("f.csv", column(words, encoding), encoding=encoding)] == words.split()


@pytest.mark.gate
def test_accent_in_the_last_row_refuses_the_file_before_any_row_runs(spool):
    data = gzip.compress(b"id;name\n" + (b"1;" + b"x" * 2000 + b"\n") * 600 + b"2;Zo\xeb\n")
    args = (spool.write("f.csv.gz", data), "--job", "echo")
    spool.run("import", *args).refused(2, "Line 602 is not UTF-8")
    assert spool.imported(*args, "--encoding", "windows-1252")["enqueued"] == 601
    assert [job.kwargs["name"] for job in spool.jobs()][600:] == ["Zoë"]


def test_table_of_failed_rows_is_read_in_the_given_encoding(spool):
    options = ("--job", "echo", "--types", "n:int")
    spool.run("import", spool.write("f.csv", "name,n\nHoráčková,one\n"), *options, "--failed", "failed.csv")
    table = (spool.folder / "failed.csv").read_bytes().decode("utf-8-sig").replace('"one"', '"1"')
    spool.run("import", spool.write("failed.csv", table.encode("cp1250")), *options, "--encoding", "cp1250").ended(0)
    assert [job.kwargs for job in spool.jobs()] == [{"name": "Horáčková", "n": 1}]


def test_resumed_import_keeps_its_encoding_without_the_option(spool):
    args = (spool.write("f.csv", column("Plzeň Děčín Přerov", "cp1250")), "--job", "echo")
    spool.imported(*args, "--encoding", "cp1250")
    assert spool.imported(*args)["earlier"] == 3


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_import_resumes_with_its_recorded_encoding(spool, encoding):
    args = (spool.write("f.csv", "name,n\nZoë,1\n".encode(encoding)), "--job", "echo")
    assert [spool.imported(*args)["earlier"] for _ in range(2)] == [0, 1]
