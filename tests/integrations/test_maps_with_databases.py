"""Maps and pools in a program that has used its database. Jobs have one attempt, because a retry hides a failure."""

import hashlib
import signal

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

pytestmark = pytest.mark.process

SQLALCHEMY = """
from sqlalchemy import create_engine, event, text

engine = create_engine("postgresql+psycopg://")
event.listen(engine, "engine_disposed", lambda _: print("disposed"))

def ask(sql):
    with engine.connect() as connection:
        return connection.scalar(text(sql))
"""

ASYNC_SQLALCHEMY = """
import asyncio
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

engine = create_async_engine("postgresql+psycopg://")

async def query(sql):
    async with engine.connect() as connection:
        return await connection.scalar(text(sql))

def ask(sql):
    return asyncio.run(query(sql))
"""

DJANGO = """
import os, django
from django.conf import settings
from django.db import connection

database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "OPTIONS": %r}
settings.configure(DATABASES={"default": database})
django.setup()

def ask(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]
"""

QUERIES = """
import batchq

app = batchq.App(max_attempts=1)

def square(n):
    return ask(f"select {n} * {n}")

handler = app.job(square)
backend = ask("select pg_backend_pid()")
print(list(batchq.map(square, range(4), processes=2)))
with app.pool(2):
    print(list(handler.map(range(4))))
print(backend == ask("select pg_backend_pid()"))
"""


@pytest.mark.slow_variants("django")
@pytest.mark.parametrize(
    "library",
    [
        pytest.param(SQLALCHEMY, id="sqlalchemy"),
        pytest.param(ASYNC_SQLALCHEMY, id="async-sqlalchemy", marks=pytest.mark.slow),
        pytest.param(DJANGO % {}, id="django"),
        pytest.param(DJANGO % {"pool": True}, id="django-pool", marks=pytest.mark.slow),
    ],
)
def test_first_query_of_a_worker_succeeds_and_the_program_keeps_its_connection(tmp_path, postgres, library):
    require("sqlalchemy")
    program = Program(tmp_path, {"main.py": library + QUERIES}, **postgres.env)
    assert program.run("main.py").stdout.splitlines() == ["[0, 1, 4, 9]", "[0, 1, 4, 9]", "True"]


ENQUEUING_THREAD = """
import os, threading, sqlalchemy, batchq
from batchq.spool.engine.database import Transaction

app = batchq.App()
app.enqueue("first")
is_writing, is_forking, save = threading.Event(), threading.Event(), Transaction.save

def save_at_fork(self):
    if threading.current_thread() is thread:
        is_writing.set()
        is_forking.wait()
    save(self)

Transaction.save = save_at_fork
os.register_at_fork(before=is_forking.set)
thread = threading.Thread(target=app.enqueue, args=["second"])
thread.start()
is_writing.wait()
try:
    print(list(batchq.map(abs, [-1], processes=1)))
finally:
    is_forking.set()
thread.join()
print(len(list(app.jobs(state="pending"))))
"""


def test_map_starts_while_another_thread_enqueues(tmp_path):
    require("sqlalchemy")
    done = Program(tmp_path, {"main.py": ENQUEUING_THREAD}).run("main.py")
    assert done.stdout.splitlines() == ["[1]", "2"]


SITE = {
    "settings.py": """
import os

INSTALLED_APPS = ["shop"]
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "CONN_MAX_AGE": 60}
}
""",
    "shop/models.py": """
from django.db import models

class Row(models.Model):
    id = models.IntegerField(primary_key=True)
    text = models.TextField()
""",
    "shop/management/commands/score.py": """
import hashlib, os, signal, batchq
from django.core.management import BaseCommand
from notes import note
from shop.models import Row

def score(key):
    note(key)
    return hashlib.pbkdf2_hmac("sha256", Row.objects.get(pk=key).text.encode(), b"", 10_000).hex()

class Command(BaseCommand):
    def handle(self, **options):
        keys = list(Row.objects.order_by("pk").values_list("pk", flat=True))
        for number, result in enumerate(batchq.map(score, keys, processes=2, resume="scores"), 1):
            print(result)
            if number == Row.objects.count() // 2 and not os.path.exists("killed"):
                os.mkdir("killed")
                os.kill(os.getpid(), signal.SIGKILL)
""",
}


@pytest.mark.parametrize("rows", [40, pytest.param(2000, marks=pytest.mark.slow)])
def test_map_of_a_killed_management_command_resumes(tmp_path, postgres, rows):
    postgres.execute(f"create table shop_row as select id, 'row ' || id as text from generate_series(1, {rows}) id")
    program = Program(tmp_path, SITE, DJANGO_SETTINGS_MODULE="settings", **postgres.env)
    program.run("-m", "django", "score", code=-signal.SIGKILL)
    results = program.run("-m", "django", "score").stdout.split()
    assert results == [hashlib.pbkdf2_hmac("sha256", b"row %d" % (n + 1), b"", 10_000).hex() for n in range(rows)]
    assert sorted(key for [key] in program.notes() if key <= rows // 2) == list(range(1, rows // 2 + 1))
