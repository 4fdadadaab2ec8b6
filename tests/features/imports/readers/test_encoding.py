"""Detecting and decoding text encodings."""

from __future__ import annotations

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
        ("utf-16-le", None),
        ("utf-16-be", None),
        ("cp1252", None),
        ("cp1252", "cp1252"),
        ("shift_jis", "shift_jis"),
        ("iso2022_jp", "iso2022_jp"),
        ("cp037", "cp037"),
    ],
)
@pytest.mark.parametrize("kind", ["csv", "ndjson", "json"])
def test_detected_or_declared_encoding_is_decoded(read: Reader, encoding: str, declared: str | None, kind: str) -> None:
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
    "words",
    [
        "Genève Besançon Nîmes Orléans l\u2019Haÿ Cœuvres",
        "München Köln Gießen 12°C 5€ 30m² „Grüße“",
        "Málaga Logroño ¿Qué? Nº5 Córdoba",
        "São Guimarães Camões Bragança",
        "Tromsø Ålesund Bærum",
        "Reykjavík Þórshöfn Ísafjörður",
    ],
)
def test_western_text_is_read_without_a_warning(read, words):
    rows = read.values("f.csv", column(words, "cp1252"), warn=pytest.fail)
    assert [row["name"] for row in rows] == words.split()


@pytest.mark.parametrize(
    "words",
    [
        "Niccolò Forlì Genève Tromsø Muñoz João Müller",
        "Sigurður Guðni Þór",
        "Sigurður Hafnarfjörður Guðmundur",
        "Auður Eiður Heiða Viðar",
        "5‰ †1918 Häagen-Dazs",
        "µmol/l µkat/l µg",
        "½tsp ¼cup ¾lb",
        "1ºandar 2ªfeira Avª",
    ],
)
def test_western_names_that_fit_another_code_page_are_read(read, words):
    assert [row["name"] for row in read.values("f.csv", column(words, "cp1252"))] == words.split()


@pytest.mark.parametrize(
    ("encoding", "words"),
    [
        ("cp1250", "Plzeň Děčín Přerov"),
        ("cp1250", "Łódź Gdańsk Białystok"),
        ("cp1250", "Győr Gödöllő Hódmezővásárhely"),
        ("cp1250", "Čakovec Poreč Kovačić"),
        ("cp1250", "Marić Jurić Babić"),
        ("cp1250", "Győr Gergő fűszer"),
        ("cp1257", "Rīga Liepāja Cēsis"),
        ("cp1250", "Brăila Timişoara Constanţa"),
        ("cp1251", "Москва Київ София"),
        ("cp1253", "Αθήνα Πάτρα Βόλος"),
        ("cp1254", "İzmir Muğla Eskişehir Aydın"),  # noqa: RUF001
        ("cp1257", "Klaipėda Šiauliai Panevėžys"),
        ("cp850", "München Köln Gießen"),
        ("mac-roman", "Genève Orléans Nîmes"),
        ("cp1255", "ירושלים חיפה אשדוד"),
        ("cp1256", "القاهرة بيروت دمشق"),
        ("koi8-r", "Москва Казань Самара"),
        ("iso8859-2", "Łódź Gdańsk Śląsk Świnoujście"),
        ("cp874", "กรุงเทพ เชียงใหม่"),
        ("cp932", "東京都 ソウル 大阪府"),
        ("gb18030", "北京市 上海市"),
        ("cp949", "서울특별시 부산광역시"),
    ],
)
def test_refusal_shows_the_right_reading_among_the_others(read, encoding, words):
    with pytest.raises(InputRefused, match="Specify --encoding") as refusal:
        read("f.csv", column(words, encoding))
    lines = (line.split(": ") for line in str(refusal.value).partition("invalid rows. ")[2].split("; "))
    readings = {name: shown.split() for names, shown in lines for name in names.split(" or ")}
    right = [name for name, shown in readings.items() if set(shown) <= set(words.split())]
    assert encoding in right
    assert {column(words, encoding).decode(name) for name in right} == {column(words, "utf-8").decode()}


@pytest.mark.parametrize(
    ("encoding", "words"),
    [
        ("cp1250", "Győr Pécs"),
        ("cp1250", "München Köln Gießen Zürich Děčín"),
        ("cp1254", "Muğla Réunion Málaga"),
        ("cp1257", "Rīga"),
    ],
)
def test_one_word_of_another_code_page_gives_a_warning(read, encoding, words):
    warnings = []
    read.values("f.csv", column(words, encoding), warn=warnings.append)
    assert ["cp1252 is a guess" in warning for warning in warnings] == [True]


def test_warning_shows_only_the_encodings_in_which_the_word_fits_a_language(read):
    warnings = []
    read.values("f.csv", "id,Niño\n1,a\n".encode("cp1252"), warn=warnings.append)
    [warning] = warnings
    assert [reading.split()[-1] for reading in warning.split(";")] == ["Niño", "Nińo"]


def test_resumed_import_keeps_an_encoding_that_detection_would_refuse(spool):
    args = (spool.write("f.csv", column("Plzeň Děčín Přerov", "cp1250")), "--job", "echo")
    spool.imported(*args, "--encoding", "cp1250")
    assert spool.imported(*args)["earlier"] == 3


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_import_resumes_with_its_recorded_encoding(spool, encoding):
    args = (spool.write("f.csv", "name,n\nZoë,1\n".encode(encoding)), "--job", "echo")
    assert [spool.imported(*args)["earlier"] for _ in range(2)] == [0, 1]
