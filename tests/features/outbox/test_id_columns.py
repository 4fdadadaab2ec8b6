"""The manual's recipe for idempotent jobs, in a database whose default collation ignores case."""

import pytest

from batchq import App, current_job

pytestmark = pytest.mark.process


def test_every_job_has_its_effect_on_mariadb(mariadb_port, prefix):
    import pymysql

    with pymysql.connect(host="127.0.0.1", port=mariadb_port, user="root") as db, App() as app, app.testing() as jobs:
        cursor = db.cursor()
        cursor.execute(f"CREATE DATABASE {prefix}")
        cursor.execute(f"CREATE TABLE {prefix}.credits (job VARCHAR(200) PRIMARY KEY, cents INT)")

        @app.job
        def credit(cents: int):
            cursor.execute(f"INSERT IGNORE INTO {prefix}.credits VALUES (%s, %s)", (current_job().id, cents))

        credit.enqueue_many([(1,)] * 1000)
        for _ in range(200):
            credit.enqueue(1)
        jobs.run_pending()
        cursor.execute(f"SELECT sum(cents), 'a' = 'A' FROM {prefix}.credits")
        assert cursor.fetchone() == (1200, 1)
