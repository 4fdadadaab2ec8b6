"""The Django integration: settings, the management command and the task backend."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import django
import pytest

from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.servers import flavours
from tests.support.waiting import DEADLINE_S, until

HERE = Path(__file__).parent
MANAGE = ("-m", "django")


@pytest.fixture
def site(tmp_path, prefix, starts_processes):
    if django.VERSION < (6, 1):
        require("django_tasks")
    shutil.copytree(HERE / "django_site", tmp_path / "django_site")
    url = f"spool:{tmp_path / 'jobs'}"
    return Program(tmp_path, {}, DJANGO_SETTINGS_MODULE="django_site.settings", SITE_URL=url, SITE_PREFIX=prefix)


def test_backend_checks_pass_under_djangos_test_runner(site):
    assert re.search(r"Ran \d\d tests", site.run(*MANAGE, "test", "django_site.checks").stderr)


ENQUEUE = """
import django
django.setup()
from django_site import elsewhere, tasks
tasks.parse.enqueue("{"), tasks.hang.enqueue(), tasks.crash.enqueue()
print(tasks.add.using(queue_name="reports").enqueue(1, 2).id, elsewhere.outside.enqueue().id)
"""
READ = """
import django, sys
django.setup()
from batchq.django.tasks_api import task_backends
print(*(task_backends["default"].get_result(one).return_value for one in sys.argv[1:]))
"""


@pytest.mark.slow_variants("spool")
@pytest.mark.parametrize("store", ["spool", "redis"])
def test_a_pool_runs_tasks_and_follows_djangos_settings(site, store, servers):
    if store == "redis":
        site.env |= {"SITE_URL": servers.get(flavours()[0]).url}
    ids = site.run("-c", ENQUEUE).stdout.split()
    (site.folder / "notes.ndjson").touch()
    start = (*MANAGE, "batchq", "start") if store == "spool" else ("-m", "batchq", "start", "batchq.django.worker")
    with subprocess.Popen([sys.executable, *start, "-n", "1"], cwd=site.folder, env=site.env) as pool:
        try:
            until(lambda: len({name for name, *_ in site.notes()}) == 5, "all tasks have finished")
            if store == "spool":
                site.run(*MANAGE, "batchq", "reload")
            site.run(*MANAGE, "batchq", "stop", "--wait", "0", "--settings", "django_site.settings")
            assert pool.wait(DEADLINE_S) == 0
        finally:
            pool.kill()
    assert {name: rest for name, *rest in site.notes()} == {
        "add": ["SUCCESSFUL", []],
        "outside": ["SUCCESSFUL", []],
        "parse": ["FAILED", ["json.decoder.JSONDecodeError"]],
        "hang": ["FAILED", ["batchq.errors.JobTimeout"]],
        "crash": ["FAILED", ["builtins.Exception"]],
    }
    assert site.run("-c", READ, *ids).stdout == "3 found\n"
    status = json.loads(site.run(*MANAGE, "batchq", "status", "--json").stdout)
    assert status["queues"]["default"]["counts"]["dead"] == 3


TYPED_TASK = """
from decimal import Decimal

@api.task(takes_context=True)
def stock(context, sku: str, qty: int, is_sold: bool | None, price: Decimal | str):
    note("stock", sku, qty, is_sold, price)
"""


@pytest.mark.parametrize(
    ("flags", "names"), [((), "qty, is_sold"), (("--args",), "argument 2, argument 3")], ids=["names", "args"]
)
def test_import_refuses_text_for_a_tasks_numbers_until_their_types_are_listed(site, flags, names):
    with (site.folder / "django_site" / "tasks.py").open("a") as file:
        file.write(TYPED_TASK)
    (site.folder / "stock.csv").write_text("sku,qty,is_sold,price\n007,2,false,1.50\n")
    command = (*MANAGE, "batchq", "import", "stock.csv", "--job", "django_site.tasks.stock", *flags)
    assert f"would receive {names} as text" in site.run(*command, code=2).stderr
    site.run(*command, "--types", "qty:int,is_sold:bool?")
    site.run(*MANAGE, "batchq", "start", "-n", "1", "--burst")
    assert [note for note in site.notes() if len(note) == 5] == [["stock", "007", 2, False, "1.50"]]


OTHER_TASKS = """
from collections.abc import Sequence
from decimal import Decimal
from typing import Literal, LiteralString

from pydantic import EmailStr

@api.task
def grade(sku: str, level: Literal["low", "high"], buyer: EmailStr | None, note: LiteralString): ...

@api.task
def weigh(sku: str, sizes: Sequence[int], box: tuple[int, int], price: Decimal, level: Literal["low", "high"]): ...

@api.task
def remove_number(sku: int): ...

@api.task
def remove_text(sku: int | str): ...
"""


def test_import_refuses_text_unless_a_tasks_annotation_allows_it(site):
    with (site.folder / "django_site" / "tasks.py").open("a") as file:
        file.write(OTHER_TASKS)
    (site.folder / "in.csv").write_text(
        'sku,sizes,box,price,level,buyer,note\n7,"[1, 2]","[1, 2]",2.50,low,ann@example.org,new\n'
    )
    command = (*MANAGE, "batchq", "import", "in.csv", "--ignore-extra", "--job")
    refusal = site.run(*command, "django_site.tasks.weigh", code=2).stderr
    assert "would receive sizes, box, price as text" in refusal
    feed = (*command, "django_site.tasks.grade", "--name", "grades", "--key", "sku", "--on-removed")
    refusal = site.run(*feed, "django_site.tasks.remove_number", code=2).stderr
    assert "remove_number would receive sku as text" in refusal
    assert "1 jobs enqueued" in site.run(*feed, "django_site.tasks.remove_text").stdout
