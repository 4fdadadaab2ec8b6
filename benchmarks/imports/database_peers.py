"""The other Python loaders of database.py and feeds.py. Usage: database_peers.py LOADER FILE"""

import csv
import io
import os
import sys
from datetime import date, datetime
from decimal import Decimal

WIDE_TYPES = {
    "number": int,
    "customer_id": int,
    "quantity": int,
    "unit_price": Decimal,
    "total": Decimal,
    "weight": float,
    "discount": float,
    "is_paid": {"true": True, "false": False}.__getitem__,
    "ordered_on": date.fromisoformat,
    "shipped_on": date.fromisoformat,
    "updated_at": datetime.fromisoformat,
}


def script(path: str) -> None:
    import psycopg

    with (
        open(path, newline="") as file,
        psycopg.connect() as database,
        database.cursor().copy("COPY orders (number, customer, total) FROM STDIN") as copy,
    ):
        for row in csv.DictReader(file):
            copy.write_row((row["number"], row["customer"], row["total"]))


def wide_script(path: str) -> None:
    """Convert the cells to the values that batchq's handler gets."""
    import psycopg

    with (
        open(path, newline="", encoding="utf-8") as file,
        psycopg.connect() as database,
        database.cursor().copy("COPY orders FROM STDIN") as copy,
    ):
        for row in csv.DictReader(file):
            for name, read in WIDE_TYPES.items():
                row[name] = read(row[name]) if row[name] else None
            copy.write_row(tuple(row.values()))


def with_pandas(path: str) -> None:
    import pandas as pd
    from sqlalchemy import create_engine

    engine = create_engine("postgresql+psycopg2://")
    for frame in pd.read_csv(path, chunksize=50_000):
        frame.to_sql("orders", engine, if_exists="append", index=False)


def with_polars(path: str) -> None:
    """Read the whole file into typed columns, and send those with one COPY."""
    import polars as pl
    import psycopg

    frame = pl.read_excel(path) if path.endswith(".xlsx") else pl.read_csv(path, try_parse_dates=True)
    with psycopg.connect() as database, database.cursor().copy("COPY orders FROM STDIN (FORMAT csv)") as copy:
        for part in frame.iter_slices():
            text = io.BytesIO()
            part.write_csv(text, include_header=False)
            copy.write(text.getbuffer())


def with_dlt(path: str, table: str = "orders", **hints: str) -> None:
    os.environ |= {"RUNTIME__DLTHUB_TELEMETRY": "false", "DLT_DATA_DIR": os.path.abspath("dlt")}
    import dlt
    from pyarrow.csv import open_csv

    url = "postgresql://{PGUSER}:unused@{PGHOST}:{PGPORT}/{PGDATABASE}".format_map(os.environ)
    pipeline = dlt.pipeline(table, destination=dlt.destinations.postgres(url), dataset_name="public")
    pipeline.run((batch for batch in open_csv(path)), table_name=table, loader_file_format="csv", **hints)


def dlt_merge(path: str) -> None:
    with_dlt(path, "prices", write_disposition="merge", primary_key="sku")


if __name__ == "__main__":
    peers = {
        "script": script,
        "wide_script": wide_script,
        "pandas": with_pandas,
        "polars": with_polars,
        "dlt": with_dlt,
        "dlt_merge": dlt_merge,
    }
    peers[sys.argv[1]](sys.argv[2])
