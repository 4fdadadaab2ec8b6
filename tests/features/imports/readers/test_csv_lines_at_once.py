"""Parsing many lines together gives the same rows and warnings as parsing them one by one."""

import random

import pytest

from batchq.features.imports.readers import csv_rows

ODD = (
    *(b"", b",,", b"a,b,c", b"1,2", b"1,2,3,4", b",x,1", b"Total,x,1", b'1,="007",2', b"1,\0,2", b"1,\xff,2"),
    *(b'1,"two\nlines",3', b'1,2,"open', b'1,"a"b,3', b'1,"a""b",3', b"1,2,3\\", b"1,a\\,b,3", b"1,2," + b"x" * 9000),
)
OPTIONS = [{}, {"types": "a:int"}, {"positional": True}, {"short_rows": True}, {"escape": "backslash"}, {"quote": ""}]


@pytest.mark.gate
@pytest.mark.parametrize("options", [*OPTIONS, {"skip_lines": 2, "header": False}])
def test_random_files_are_read_alike(read, monkeypatch, options):
    for seed in range(5):
        rng, found = random.Random(seed), []
        lines = [rng.choice(ODD) if n > 5 and rng.random() < 0.15 else b"%d,x,2" % n for n in range(200)]
        data = rng.choice([b"\n", b"\r\n", b"\r"]).join([b"a,b,c", *lines])
        for at_once in (0, 1, 4):
            monkeypatch.setattr(csv_rows, "_LINES_AT_ONCE", at_once)
            warnings = []
            given = {"encoding": "utf-8", "delimiter": ",", "max_payload": 1000, "allow_rejects": True} | options
            found.append((read("a.csv", data, warn=warnings.append, **given), warnings))
        assert found[0] == found[1] == found[2]
