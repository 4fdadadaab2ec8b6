"""Finds the rows that the database refuses, and words its reasons."""

from typing import Any, NamedTuple

from psycopg import Cursor
from psycopg.sql import Literal

from batchq.core.util.json import orjson

#: The detail of any other error can quote the whole stored record.
_HARMLESS_DETAILS = ("22", "23503", "23505", "P0")
#: The part that it runs shrinks after a failure, and grows after a success. No column has such names.
_LOOP = """
    DECLARE
        "#rows" json[] := array(SELECT json_array_elements(current_setting('batchq.rows')::json));
        "#part" json; "#at" int := 1; "#size" int := 16; "#count" int; "#written" int := 0;
        "#detail" text; "#refused" json[] := '{{}}';
    BEGIN
        WHILE "#at" <= cardinality("#rows") LOOP
            "#part" := array_to_json("#rows"["#at" : "#at" + "#size" - 1]);
            BEGIN
                {statement};
                GET DIAGNOSTICS "#count" = ROW_COUNT;
                "#written" := "#written" + "#count";
                "#at" := "#at" + "#size";
                "#size" := least(2 * "#size", 64);
            EXCEPTION WHEN data_exception OR integrity_constraint_violation THEN
                IF "#size" > 1 THEN
                    "#size" := ("#size" + 3) / 4;
                ELSE
                    GET STACKED DIAGNOSTICS "#detail" = PG_EXCEPTION_DETAIL;
                    "#refused" := "#refused" || json_build_array("#at" - 1, SQLSTATE, SQLERRM, "#detail");
                    "#at" := "#at" + 1;
                    "#size" := 16;
                END IF;
            END;
        END LOOP;
        PERFORM set_config('batchq.rows', json_build_array("#written", "#refused")::text, true);
    END"""
#: What the statement of `run_in_parts` reads its rows from.
PART = '"#part"'


class Written(NamedTuple):
    records: int
    #: The reason for each refused row, by its index.
    refused: dict[int, str]


def reason_for(code: str, message: str, detail: str | None) -> str:
    return f"{message}. {detail}" if detail and code.startswith(_HARMLESS_DETAILS) else message


def run_in_parts(cursor: Cursor[Any], statement: str, rows: str) -> Written:
    """Run a statement for all JSON rows but those with an invalid value or a violated constraint.

    With 1% of such rows, this takes a tenth of the time in which a worker would bisect them.
    """
    cursor.execute("SELECT FROM set_config('batchq.rows', $1, true)", [rows])
    cursor.execute(f"DO {Literal(_LOOP.format(statement=statement)).as_string(cursor)}")
    [(result,)] = cursor.execute("SELECT current_setting('batchq.rows')")
    records, refused = orjson.loads(result)
    return Written(records, {index: reason_for(*error) for index, *error in refused})
