"""The warning about SQLite databases whose transactions fail when several workers write."""

import re

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

pytestmark = pytest.mark.process

APP = """
import django.db
from django.conf import settings
from batchq import App

def sqlite(name, **options):
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": name, "OPTIONS": options}

settings.configure(DATABASES={
    "default": sqlite("shop.db"),
    "patient": sqlite("shop.db", timeout=30),
    "immediate": sqlite("shop.db", transaction_mode="IMMEDIATE"),
    "chosen": sqlite("shop.db", transaction_mode="DEFERRED"),
    "memory": sqlite(":memory:"),
    "read_only": sqlite("file:shop.db?mode=ro"),
    "other": {"ENGINE": "django.db.backends.dummy"},
})
app = App()

@app.job
def save(): ...
"""


def output_of(folder, command):
    require("django")
    done = Program(folder, {"tasks.py": APP}).run("-m", "batchq", *command.split(), "tasks:app")
    return " ".join((done.stdout + done.stderr).split())


@pytest.mark.slow_variants("check")
@pytest.mark.parametrize("command", ["start -n 1 --burst", "check", pytest.param("doctor", marks=pytest.mark.slow)])
def test_each_database_without_the_option_is_named(tmp_path, command):
    output = output_of(tmp_path, command)
    assert re.findall(r"SQLite database '(\w+)'", output) == ["default", "patient"]
    assert "'transaction_mode': 'IMMEDIATE'" in output
