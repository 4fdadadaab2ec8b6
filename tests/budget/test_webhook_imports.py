"""The modules that `webhooks.register` adds to a process that only enqueues, and when a pool imports the others."""

import json

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

pytestmark = [pytest.mark.process, pytest.mark.cold]

#: The most modules, slightly above the measured number. A commit that raises it must say why.
BUDGET = 22
#: Only workers need these.
UNWANTED = {"aiohttp", "asyncio", "certifi", "ssl", "yarl"}

COUNT = """
import json, sys
import batchq
app = batchq.App()
app.job(print)
plain = set(sys.modules)
from batchq import webhooks
webhooks.register(app, secrets=["whsec_" + "A" * 32], endpoints=lambda customer, endpoint_id: None)
print(json.dumps(sorted(set(sys.modules) - plain)))
"""
TASKS = """
import os, sys
from batchq import App, webhooks
from notes import note

app = App()
deliver = webhooks.register(app)
os.register_at_fork(before=lambda: note("aiohttp" in sys.modules))
"""


@pytest.fixture
def program(tmp_path):
    require("aiohttp", "certifi")
    return Program(tmp_path, {"tasks.py": TASKS})


def test_registering_imports_few_modules(program):
    added = json.loads(program.run("-c", COUNT).stdout)
    assert UNWANTED.isdisjoint(added)
    assert len(added) <= BUDGET, added


def test_missing_library_is_reported_at_the_import(program):
    done = program.run("-c", "import sys; sys.modules['aiohttp'] = None; import tasks", code=1)
    assert "Webhook delivery needs aiohttp. Run: pip install" in done.stderr


def test_pool_imports_the_client_before_it_forks(program):
    program.burst()
    assert {is_imported for [is_imported] in program.notes()} == {True}
