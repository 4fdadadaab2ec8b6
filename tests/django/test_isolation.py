"""A project's tests never reach its real store, and its cache cannot share that store's database."""

import pytest

from batchq import App
from tests.support.dependencies import require
from tests.support.program import Program
from tests.support.servers import free_port

require("django")
pytestmark = pytest.mark.process

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["batchq.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
BATCHQ = {"URL": "spool:real"}
"""
TESTS = """
from django.conf import settings
from django.test import SimpleTestCase, override_settings
from batchq.django import app

class First(SimpleTestCase):
    def test_plain(self):
        self.assertEqual(app.enqueue("receipt").status(), "pending")

class Second(First):
    @override_settings(BATCHQ={"MAX_PENDING": 50})
    def test_other_key(self):
        self.test_plain()

    @override_settings(BATCHQ={**settings.BATCHQ, "SPOOL": "chosen"})
    def test_own_spool(self):
        self.test_plain()
"""
OWN_SCRIPT = """
import django
from django.test.runner import DiscoverRunner
django.setup()
raise SystemExit(DiscoverRunner().run_tests(["shop"]))
"""
MANAGE = """
from django.core.management import execute_from_command_line
if __name__ == "__main__":
    execute_from_command_line()
"""


def project(folder, settings="", manage=MANAGE):
    files = {
        "manage.py": manage,
        "runtests.py": OWN_SCRIPT,
        "settings.py": SETTINGS + settings,
        "shop/__init__.py": "",
        # The store is open before any test environment exists.
        "shop/models.py": "from batchq.django import app\napp.store",
        "shop/tests.py": TESTS,
    }
    return Program(folder, files, DJANGO_SETTINGS_MODULE="settings")


def count(spool):
    with App(f"spool:{spool}") as app:
        return len(list(app.jobs()))


@pytest.mark.slow_variants("parallel|runtests")
@pytest.mark.parametrize(
    "command", ["manage.py test", "manage.py test --parallel 2", "runtests.py", "-m pytest shop/tests.py"]
)
def test_jobs_of_tests_stay_out_of_the_real_store(tmp_path, command):
    require("pytest_django")
    # The default of macOS, with which each process imports the project again.
    spawn = "import multiprocessing\nmultiprocessing.set_start_method('spawn', force=True)"
    project(tmp_path, manage=spawn + MANAGE).run(*command.split())
    assert [count(tmp_path / name) for name in ("real", "spool", "chosen")] == [0, 0, 1]


def test_tests_use_the_store_that_is_named_for_them(tmp_path):
    project(tmp_path, 'BATCHQ["TEST"] = {"URL": "spool:named"}').run("manage.py", "test", "shop.tests.First")
    assert [count(tmp_path / name) for name in ("real", "named")] == [0, 1]


def test_script_with_the_test_client_keeps_the_real_store(tmp_path):
    script = (
        "import django; django.setup(); from django.test.utils import setup_test_environment; setup_test_environment();"
        "from django.db import connection; connection.connect(); from batchq.django import app; app.enqueue('receipt')"
    )
    project(tmp_path).run("-c", script, "test")
    assert count(tmp_path / "real") == 1


def test_cache_in_the_database_of_the_jobs_fails_the_system_check(tmp_path):
    url = f"redis://127.0.0.1:{free_port()}"
    cache = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": url}
    shared = f"BATCHQ = {{'URL': '{url}/0'}}\nCACHES = {{'default': {cache}}}\n"
    for command in ("check", "test"):
        assert "batchq.E001" in project(tmp_path, shared).run("manage.py", command, code=1).stderr
    for remedy in (
        "CACHES['default']['LOCATION'] += '/1'",
        "CACHES['default']['BACKEND'] = 'django.core.cache.backends.dummy.DummyCache'",
        "SILENCED_SYSTEM_CHECKS = ['batchq.E001']",
    ):
        project(tmp_path, shared + remedy).run("manage.py", "check")


QUERIES = """
from django.db import connection, transaction
from django.test import TransactionTestCase
from django.test.utils import CaptureQueriesContext
from batchq.django import app

class Orders(TransactionTestCase):
    def test_queries(self):
        with CaptureQueriesContext(connection) as queries, transaction.atomic():
            connection.cursor().execute("DELETE FROM django_migrations WHERE app = 'none'")
            app.enqueue("receipt")
        print(any("batchq_outbox" in one["sql"] or "sqlite_master" in one["sql"] for one in queries))
"""


@pytest.mark.parametrize(("settings", "has_queries"), [("", False), ("BATCHQ['OUTBOX'] = True", True)])
def test_outbox_adds_queries_to_tests_only_if_the_project_asks_for_it(tmp_path, settings, has_queries):
    program = project(tmp_path, settings)
    (tmp_path / "shop/tests.py").write_text(QUERIES)
    assert str(has_queries) in program.run("manage.py", "test").stdout.split()
