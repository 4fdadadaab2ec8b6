"""Refusals and corrections that few files reach."""

import json
from contextlib import suppress
from decimal import Decimal

import pytest

from batchq.cli.import_ import wait
from batchq.features.imports.corrections.spreadsheet import is_reformatted
from batchq.features.imports.readers.column_types import Conversion
from batchq.features.imports.readers.records import long_numbers
from batchq.features.imports.readers.rows import InputRefused
from tests.features.imports.converting import Shop
from tests.support.imports import interrupt, on

LONG = "1.2345678901234567890123"


@pytest.fixture
def shop(spool):
    return Shop(spool)


def test_delimiter_must_differ_from_the_quote(read):
    with pytest.raises(InputRefused, match="must be different characters"):
        read("in.csv", b"a'b\n", delimiter="'", quote="'")


def test_each_line_of_ndjson_can_be_an_array_of_objects(read):
    assert read.values("in.ndjson", b'[{"a": 1}]\n[{"a": 2}]\n') == [[{"a": 1}], [{"a": 2}]]


def test_single_number_above_numbers_may_be_data(read):
    with pytest.raises(InputRefused, match="looks like data"):
        read("in.csv", b"1\n2\n3\n")


def test_lone_json_number_with_many_digits_is_found():
    assert long_numbers(LONG.encode()) == {0: LONG}


def test_long_cell_is_never_taken_for_a_reformatted_number():
    assert is_reformatted("0" * 5 + "1", "1")
    assert not is_reformatted("0" * 400 + "1", "1")


def test_ignored_column_can_have_a_type(shop):
    shop.deploy("n").send("n\n1\n", types="n:int,absent:int", ignore_extra=True)
    assert shop.work() == [(1,)]


def test_header_that_starts_with_pk_is_not_taken_for_a_zip_file(shop):
    shop.deploy("pkg_id: int").send("PKG_ID\n1\n")
    assert shop.work() == [(1,)]


def test_envelope_that_its_handler_cannot_take_is_rejected(shop):
    lines = [{"job": "load", "args": [1]}, {"job": "load", "args": [1, 2]}, {"job": 5}]
    shop.deploy("n").place.write("in.ndjson", "".join(json.dumps(line) + "\n" for line in lines))
    counts = shop.app.import_file(shop.place.folder / "in.ndjson", None, envelope=True).summary.counts
    assert (counts.enqueued, counts.rejected) == (1, 2)


def test_stream_cannot_be_compared(spool):
    done = spool.run("import", "/dev/null", "--job", "load", "--only-changed")
    done.ended(2, "reads the input twice")


def test_waiting_command_samples_the_jobs_of_its_import_before_those_of_the_queue(shop):
    shop.deploy("n: int").load.enqueue(0)
    shop.send("n\n1\n")
    store, found = shop.place.store, shop.imported.progress()
    assert [job.kwargs for job in wait._sample_waiting(store, [found], ["default"])] == [{"n": 1}]
    assert len(wait._sample_waiting(store, [], ["default"])) == 2


def test_correction_that_has_died_is_corrected_again(shop):
    shop.deploy("id: str, n: int").fatal.append(2)
    shop.send("id,n\na,1\nb,x\n", id_column="id")
    table = shop.place.folder / "failed.csv"
    shop.correct(('"x"', '"2"'), id_column="id")
    assert shop.work() == [("a", 1)]
    shop.send(table.read_bytes().decode().replace('"2"', '"3"'), table.name, id_column="id")
    assert shop.work() == [("b", 3)]


def test_file_whose_dead_rows_have_all_changed_is_new_data_without_ids(shop):
    shop.deploy("n: int").fatal.append(1)
    shop.send("n\n1\n")
    first = shop.imported.id
    shop.work()
    with pytest.warns(UserWarning, match="counts as new data"):
        shop.send("n\n2\n")
    assert (shop.work(), shop.imported.id != first) == ([(2,)], True)


def test_emptied_json_row_is_rejected_again(shop):
    shop.deploy("n: int").send('{"n": 1}\n{"n": "x"}\n', "in.ndjson")
    shop.correct(('{""n"": ""x""}', " "))
    assert shop.reasons() == ["the row is empty"]


def test_validator_of_an_import_that_began_with_earlier_rules_gets_a_remedy(shop):
    parameters = "price: Annotated[Decimal, BeforeValidator(german)]"
    text = "price;n\n" + "19,90;1\n" * 600
    with on("moved", interrupt), suppress(KeyboardInterrupt):
        shop.deploy(f"{parameters}, n", conversion=Conversion.OF_0_16).send(text)
    [why] = shop.deploy(f"{parameters}, n").send(text).mistakes
    assert "The file keeps the types with which its import began" in why


def test_file_without_header_or_valid_first_rows_records_no_types(shop):
    options = {"header": False, "positional": True, "allow_rejects": True}
    shop.deploy("n: int, price: Decimal").send("x,1\n" * 1000 + "1,2.50\n", **options)
    assert (shop.imported.progress().record.types, shop.work()) == ({}, [(1, Decimal("2.50"))])
