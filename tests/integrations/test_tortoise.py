"""Tortoise ORM, which a start hook initializes."""

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

pytestmark = pytest.mark.process

MODELS = """
from tortoise import Model, fields

class Product(Model):
    sku = fields.TextField()
"""
TASKS = """
from contextvars import ContextVar
from tortoise import Tortoise
from tortoise.transactions import in_transaction
from batchq import App, Dead
from models import Product
from notes import note

app = App()
session = ContextVar("session", default=None)

@app.on_worker_start(in_tests=False)
async def connect():
    await Tortoise.init(db_url="sqlite://real.db", modules={"models": ["models"]})
    session.set("of the hook")

@app.on_worker_start(in_tests=False)
async def create_tables():
    await Tortoise.generate_schemas()

@app.on_worker_stop(in_tests=False)
async def disconnect():
    note(*await Product.all().order_by("sku").values_list("sku", flat=True))
    await Tortoise.close_connections()

@app.on_dead
async def record(job):
    await Product.create(sku="on_dead")

@app.job(max_attempts=1)
async def save(sku):
    print("session:", session.get())
    async with in_transaction():
        await Product.create(sku=sku)
        if sku == "bad":
            raise Dead("rolled back")

@app.job(max_attempts=1, threads=True)
def save_from_plain_function():
    return Product.create(sku="plain")

if __name__ == "__main__":
    save.enqueue_many([("a",), ("bad",), ("b",)])
    save_from_plain_function.enqueue()
"""
TEST = """
import asyncio
from tortoise.context import tortoise_test_context
from tasks import Product, app, note, save

async def main():
    async with tortoise_test_context(["models"]), app.testing(raises=True) as jobs:
        await save.aenqueue("a")
        await jobs.arun_pending()
        note(await Product.all().count())

asyncio.run(main())
"""


@pytest.fixture
def program(tmp_path):
    require("tortoise")
    return Program(tmp_path, {"models.py": MODELS, "tasks.py": TASKS, "test.py": TEST})


@pytest.mark.slow_variants("one_job")
@pytest.mark.parametrize("flags", [(), ("--concurrency", "4")], ids=["one_job", "concurrent"])
def test_jobs_and_later_hooks_have_the_connection(program, flags):
    program.run("tasks.py")
    pool = program.burst(*flags)
    assert program.notes() == [["a", "b", "on_dead", "plain"]], pool.stderr
    if not flags:
        assert pool.stdout.count("session: None") == 3


@pytest.mark.slow
def test_connections_are_found_without_the_name_of_their_variable(program):
    rename = "import contextvars, tortoise.context\ntortoise.context._current_context = contextvars.ContextVar"
    (program.folder / "tasks.py").write_text(f'{rename}("renamed", default=None)\n{TASKS}')
    program.run("tasks.py")
    pool = program.burst()
    assert program.notes() == [["a", "b", "on_dead", "plain"]], pool.stderr


@pytest.mark.slow
def test_harness_stays_on_the_database_of_the_test(program):
    program.run("test.py")
    assert program.notes() == [[1]]
    assert not (program.folder / "real.db").exists()
