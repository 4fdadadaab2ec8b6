"""The programs that a new user writes first, with default settings and a real pool. `test_claims.py` names them."""

import json
import socket
from contextlib import closing, contextmanager
from textwrap import dedent

import pytest

from batchq.core.settings.config import Settings
from batchq.core.util.cpus import cpus
from tests.docs.reader import Page, Reader
from tests.support.dependencies import require
from tests.support.receiver import Receiver
from tests.support.servers import Server, flavours
from tests.support.waiting import until
from tests.support.workbooks import xlsx

pytestmark = pytest.mark.process

PYPROJECT = '[tool.batchq]\napp = "tasks:app"\n'

GREETING = """
from batchq import App

app = App()

@app.job(result=True)
def greet(name):
    return f"hello {name}"
"""

SHOP = """
import os, signal, time
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path

from pydantic import BaseModel

from batchq import App, Dead, current_job, webhooks

app = App()
deliver = webhooks.register(app, secrets=["whsec_" + "A" * 32], allow=["127.0.0.1/32"])

class Customer(BaseModel):
    name: str
    since: date

@dataclass
class Line:
    price: Decimal

def crash_once(name):
    if not Path(name).exists():
        Path(name).touch()
        os.kill(os.getpid(), signal.SIGKILL)

def record(name, value):
    with open(name, "a") as file:
        file.write(f"{value}\\n")

@app.job(result=True)
def bill(total: Decimal, customer: Customer, lines: list[Line]):
    return repr((total, customer, lines))

@app.job(result=True)
def show(value):
    return repr(value)

@app.job(result=True)
def survive():
    crash_once("worker-crashed")
    return current_job().attempt

@app.job(result=True)
def take_long(seconds):
    record("long-runs", "started")
    time.sleep(seconds)

@app.job
def sign_in(user, password):
    print("trying", user)
    raise Dead(f"{user} cannot sign in with {password}")

@app.job
def load(target: str, number: int, paid: bool):
    if number < 0:
        raise Dead("invalid number")
    record(target, (number, paid))

# The import calls this function for each row, which lets the test kill it halfway.
@app.job(group=lambda number: crash_once("import-crashed") if number == 1500 else None)
def count(number: int):
    record("counted", number)
"""


class Project(Reader):
    """A user's folder and terminal."""

    def write(self, name, text):
        (self.folder / name).write_text(dedent(text))

    def lines(self, name):
        return (self.folder / name).read_text().splitlines()

    def run(self, command, code=0):
        """Return what the command prints on stdout and stderr."""
        line = f"code=0; {command} 2>&1 || code=$?; test $code = {code}"
        self.type(line)
        return self.outputs[line]

    def python(self, source):
        """Run a program, and return the lines of its stdout."""
        self.write("program.py", source)
        self.type("python program.py")
        return self.outputs["python program.py"].splitlines()

    def pool_log(self):
        return "".join(path.read_text() for path in self.folder.glob(".log-*"))


@contextmanager
def project_in(folder, files):
    with Project(folder, Page(files=files), {}) as project:
        yield project
        project.finish()


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """A project whose pool is running."""
    with project_in(tmp_path_factory.mktemp("shop"), {"pyproject.toml": PYPROJECT, "tasks.py": SHOP}) as project:
        project.type("batchq start -n 2")
        yield project


@pytest.fixture
def project(tmp_path):
    with project_in(tmp_path, {"pyproject.toml": PYPROJECT, "tasks.py": GREETING}) as project:
        yield project


def test_rows_of_csv_excel_and_parquet_files_run(shop):
    require("pyarrow")
    shop.write("orders.csv", "target,number,paid\nformats,1,true\n")
    (shop.folder / "orders.xlsx").write_bytes(xlsx(Orders=[["target", "number", "paid"], ["formats", 2, False]]))
    shop.python("""
        import pyarrow, pyarrow.parquet
        table = pyarrow.table({"target": ["formats"], "number": [3], "paid": [True]})
        pyarrow.parquet.write_table(table, "orders.parquet")
    """)
    shop.run("batchq import orders.csv orders.xlsx orders.parquet --job load --wait")
    assert sorted(shop.lines("formats")) == ["(1, True)", "(2, False)", "(3, True)"]


def test_killed_import_resumes(shop):
    shop.write("numbers.csv", "number\n" + "".join(f"{number}\n" for number in range(2000)))
    shop.run("batchq import numbers.csv --job count", code=137)
    until((shop.folder / "counted").exists, "rows from before the crash run")
    shop.run("batchq import numbers.csv --job count --wait")
    assert sorted(map(int, shop.lines("counted"))) == list(range(2000))


def test_only_corrected_rows_run_again(shop):
    rows = "target,number,paid\ncorrected,1,true\ncorrected,2,maybe\ncorrected,-3,false\n"
    shop.write("march.csv", rows)
    assert "'maybe'" in shop.run("batchq import march.csv --job load --wait", code=1)
    shop.write("march.csv", rows.replace("maybe", "true").replace("-3", "3"))
    shop.run("batchq import march.csv --job load --wait")
    assert sorted(shop.lines("corrected")) == ["(1, True)", "(2, True)", "(3, False)"]


def test_receiver_that_never_answers_holds_up_no_delivery_or_job(shop):
    """One by one, the first deliveries would occupy the workers for longer than the test waits."""
    with socket.create_server(("127.0.0.1", 0)) as silent, closing(Receiver()) as healthy:
        printed = shop.python(f"""
            from tasks import deliver, show
            for number in range(100):
                deliver.enqueue("http://127.0.0.1:{silent.getsockname()[1]}/hook", [number])
            deliver.enqueue("{healthy.url}/hook", ["paid"])
            print(show.enqueue(7).result())
        """)
        [request] = until(lambda: healthy.got, "the healthy receiver has its event")
        shop.run("batchq cancel -q webhooks --all")
    assert (printed, request.body) == (["7"], b'["paid"]')


def test_job_of_a_killed_worker_runs_again(shop):
    assert shop.python("from tasks import survive; print(survive.enqueue().result())") == ["2"]


@pytest.mark.slow
def test_job_that_outlasts_the_default_lease_runs_once(shop):
    shop.python(f"from tasks import take_long; take_long.enqueue({Settings().lease_ms / 1000 * 2}).result()")
    assert shop.lines("long-runs") == ["started"]


def test_annotated_values_arrive_as_their_types(shop):
    sent, received = shop.python("""
        from datetime import date
        from decimal import Decimal
        from tasks import Customer, Line, bill
        values = Decimal("1.10"), Customer(name="Ada", since=date(2030, 1, 31)), [Line(Decimal("0.50"))]
        print(repr(values))
        print(bill.enqueue(*values).result())
    """)
    assert received == sent


def test_value_without_an_annotation_arrives_equal_or_is_refused(shop):
    printed = shop.python("""
        from datetime import date
        from decimal import Decimal
        from tasks import Line, show
        for value in ({"a": [1.5, None]}, b"x", 2**70, Decimal(1), date.today(), (1, 2), {1}, {1: 2}, Line(1)):
            try:
                print(show.enqueue(value).result() == repr(value))
            except (TypeError, ValueError):
                print("refused")
    """)
    assert printed == ["True"] * 3 + ["refused"] * 6


def test_dead_job_shows_its_reason_but_not_its_password(shop):
    [job_id] = shop.python("from tasks import sign_in; print(sign_in.enqueue('ada', 'open-sesame').id)")
    until(lambda: "cannot sign in" in shop.pool_log(), "the pool logs the death")
    until(lambda: job_id in shop.run("batchq runs --handler sign_in --json"), "the history has the run")
    commands = ("batchq dead", f"batchq show {job_id}", "batchq runs --handler sign_in --json")
    for text in (shop.pool_log(), *map(shop.run, commands)):
        assert "ada cannot sign in with ***" in text
        assert "open-sesame" not in text


def test_job_that_no_longer_fits_waits_for_code_that_does(project):
    handler = "from batchq import App\napp = App()\n@app.job\ndef pay({}): print('paid from', source, 'to', target)"
    project.write("tasks.py", handler.format("source, target"))
    [job_id] = project.python("from tasks import pay; print(pay.enqueue('ada', 'bob').id)")
    project.write("tasks.py", handler.format("target, source"))
    assert "paid from" not in project.run("batchq start -n 1 --burst")
    assert json.loads(project.run("batchq jobs --status parked --json"))["id"] == job_id
    project.write("tasks.py", handler.format("source, target"))
    project.run(f"batchq run-now {job_id}")
    assert "paid from ada to bob" in project.run("batchq start -n 1 --burst")


@pytest.mark.parametrize("flavour", flavours())
def test_job_waits_in_the_spool_while_the_server_is_down(project, flavour):
    server = Server(flavour)
    try:
        project.write("pyproject.toml", f'{PYPROJECT}url = "{server.url}"')
        project.type("batchq start -n 1")
        assert project.python("from tasks import greet; print(greet.enqueue('Ada').result())") == ["hello Ada"]
        server.kill()
        # The tests' startup module has raised this timeout, and here it is meant to pass.
        project.type("export BATCHQ_ENQUEUE_TIMEOUT=1s")
        job_id, spooled = project.python(
            "from tasks import greet; ref = greet.enqueue('Bo'); print(ref.id, ref.spooled, sep='\\n')"
        )
        assert spooled == "True"
        server.start()
        project.type("export BATCHQ_ENQUEUE_TIMEOUT=")
        assert project.python(f"from tasks import app; print(app.ref('{job_id}').result())") == ["hello Bo"]
        project.finish()
    finally:
        server.stop()


def test_pool_refuses_a_connection_that_workers_would_share(project):
    with socket.create_server(("127.0.0.1", 0)) as service:
        connect = f"import socket\nconnection = socket.create_connection({service.getsockname()})"
        project.write("tasks.py", GREETING + connect)
        assert "on first use" in project.run("batchq start -n 2 --burst", code=2)


WAL = """
import gc, sqlite3, threading

gc.disable()

def connect():
    db = sqlite3.connect("shop.db")
    db.executescript("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS orders (id)")
    return db
"""


def test_pool_refuses_a_sqlite_connection_in_wal_mode(project):
    """Workers do not inherit its locks, so a reload would truncate the database's shared memory under them."""
    in_thread = "thread = threading.Thread(target=lambda: kept.append(connect()))\nthread.start()\nthread.join()"
    project.write("tasks.py", GREETING + WAL + "kept = []\n" + in_thread)
    refusal = project.run("batchq start -n 2 --burst", code=2)
    assert "shop.db open in WAL mode" in refusal
    assert "Close " in refusal


def test_pool_accepts_sqlite_connections_that_hold_no_lock(project):
    """One is garbage, one has not been used yet, and one is a spool's."""
    connections = (
        "connect()\ndb = sqlite3.connect('shop.db')\nother = App('spool:other')\nother.enqueue('greet', ['Ada'])"
    )
    project.write("tasks.py", GREETING + WAL + connections)
    assert "started" in project.run("batchq start -n 2 --burst")


#: Like the real cache, this stand-in connects when it is created, and again after `close`.
DISKCACHE = """
import sqlite3

class Cache:
    def __init__(self, path):
        self.path, self.db = path, None
        self.connection().executescript("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS counts (key)")

    def connection(self):
        self.db = self.db or sqlite3.connect(self.path, isolation_level=None)
        return self.db

    def close(self):
        self.connection().close()
        self.db = None

    def incr(self, key):
        self.connection().execute("INSERT INTO counts VALUES (?)", [key])

    def __getitem__(self, key):
        return self.connection().execute("SELECT count(*) FROM counts WHERE key = ?", [key]).fetchone()[0]
"""


def test_workers_use_a_diskcache_that_was_created_at_import(project):
    (project.folder / "diskcache").mkdir()
    project.write("diskcache/__init__.py", "from diskcache.core import Cache")
    project.write("diskcache/core.py", DISKCACHE)
    count = "import diskcache\ncache = diskcache.Cache('cache')\n@app.job\ndef count():\n    cache.incr('jobs')"
    project.write("tasks.py", GREETING + count)
    project.python("from tasks import count\nfor _ in range(20):\n    count.enqueue()")
    project.run("batchq start -n 2 --burst")
    assert project.python("from tasks import cache\nprint(cache['jobs'])") == ["20"]


DJANGO_PROJECT = {
    "manage.py": """
        import os
        from django.core.management import execute_from_command_line
        os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
        execute_from_command_line()
    """,
    "settings.py": """
        SECRET_KEY = "test"
        INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "batchq.django", "shop"]
        DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
        DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 30}
    """,
    "shop/__init__.py": "",
    "shop/tasks.py": """
        from django.contrib.auth.models import User
        from batchq.django import app

        @app.job(result=True)
        def welcome(user_id):
            return User.objects.get(pk=user_id).username
    """,
    "signup.py": """
        from contextlib import suppress
        from django.contrib.auth.models import User
        from django.db import transaction
        from shop.tasks import welcome

        with suppress(ValueError), transaction.atomic():
            discarded = welcome.enqueue(User.objects.create(username="bo").pk)
            raise ValueError
        with transaction.atomic():
            ref = welcome.enqueue(User.objects.create(username="ada").pk)
            inside = ref.status()
        print("outcome:", inside, ref.result(), discarded.status())
    """,
}


def test_job_waits_for_its_django_transaction(tmp_path):
    require("django")
    (tmp_path / "shop").mkdir()
    with project_in(tmp_path, {name: dedent(text) for name, text in DJANGO_PROJECT.items()}) as project:
        project.run("python manage.py migrate")
        project.type("python manage.py batchq start -n 1")
        assert "outcome: None ada None\n" in project.run("python manage.py shell -c 'import signup'")


SQLALCHEMY_TASKS = """
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from batchq import App

app = App()
engine = create_engine("sqlite:///shop.db")
with engine.connect() as connection:
    connection.exec_driver_sql("PRAGMA journal_mode = WAL")

class Base(DeclarativeBase): ...

class User(Base):
    __tablename__ = "users"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]

Base.metadata.create_all(engine)

@app.job(result=True)
def welcome(user_id: int):
    with Session(engine) as session:
        return session.get_one(User, user_id).name
"""


def test_job_waits_for_a_changed_sqlalchemy_session(project):
    require("sqlalchemy")
    project.write("tasks.py", SQLALCHEMY_TASKS)
    project.type("batchq start -n 1")
    printed = project.python("""
        from tasks import Session, User, engine, welcome
        with Session(engine) as session:
            session.add(user := User(name="ada"))
            session.flush()
            ref = welcome.enqueue(user.id)
            print(ref.status())
            session.commit()
        print(ref.result())
    """)
    assert printed == ["None", "ada"]


def test_map_runs_an_item_on_every_core_at_once(project):
    printed = project.python(f"""
        import multiprocessing, os
        import batchq
        everyone = multiprocessing.get_context("fork").Barrier({cpus()})
        def meet(item):
            everyone.wait()
            return os.getpid()
        print(len(set(batchq.map(meet, range({cpus()})))))
    """)
    assert printed == [str(cpus())]


def test_resumed_map_notices_changed_files_and_folders(project):
    (project.folder / "c").mkdir()
    for name, text in {"a.txt": "1", "b.txt": "2", "factor.txt": "10"}.items():
        project.write(name, text)
    source = """
        import os
        from pathlib import Path
        import batchq
        def measure(path):
            print("computing", path, flush=True)
            size = len(os.listdir(path)) if os.path.isdir(path) else int(Path(path).read_text())
            return size * int(Path("factor.txt").read_text())
        try:
            print(list(batchq.map(measure, ["a.txt", "b.txt", "c"], resume="run-1")))
        except batchq.ConfigError as error:
            print("refused:", error)
    """
    assert project.python(source)[-1] == "[10, 20, 0]"
    project.write("b.txt", "3")
    project.write("c/new.txt", "")
    assert sorted(project.python(source)) == ["[10, 30, 10]", "computing b.txt", "computing c"]
    project.write("factor.txt", "20")
    [refusal] = project.python(source)
    assert refusal.startswith("refused:")
    assert "factor.txt" in refusal
