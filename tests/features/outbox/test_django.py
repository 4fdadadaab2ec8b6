"""Jobs in Django's transactions, and the outbox."""

from collections import Counter
from pathlib import Path

import pytest

from tests.support.dependencies import require
from tests.support.program import Program

SETTINGS = """
import pymysql
pymysql.version_info = (2, 2, 1)
pymysql.install_as_MySQLdb()

class Router:
    def allow_migrate(self, db, app_label, **hints):
        return db != "legacy"

SECRET_KEY = "test"
INSTALLED_APPS = ["batchq.django"]
DATABASE_ROUTERS = [Router()]
DATABASES = {name: {"ENGINE": "django.db.backends.sqlite3", "NAME": name} for name in ("default", "orders", "legacy")}
DATABASES["default"] = %r
BATCHQ = %r
"""


def site(database_url, folder, batchq, **files):
    from sqlalchemy import make_url

    url = make_url(database_url)
    engine = "django.db.backends." + url.get_backend_name().replace("sqlite", "sqlite3")
    database = {"ENGINE": engine, "NAME": url.database, "HOST": url.host, "PORT": url.port, "USER": url.username}
    settings = SETTINGS % (database, batchq)
    if "mysql" not in engine:
        settings = settings[settings.index("class Router") :]
    files = {f"{name}.py": text for name, text in files.items()} | {"settings.py": settings}
    return Program(folder, files, DJANGO_SETTINGS_MODULE="settings")


@pytest.mark.slow_variants("postgresql-django_default|mysql-django_default")
@pytest.mark.process
@pytest.mark.parametrize(
    ("module", "batchq"), [("django_checks", {"OUTBOX": True}), ("django_default_checks", {"MAX_PENDING": "full:1"})]
)
def test_checks_pass_under_djangos_test_runner(database_url, tmp_path, module, batchq):
    checks = Path(__file__).with_name(f"{module}.py").read_text()
    program = site(database_url, tmp_path, batchq | {"TEST": {"URL": "memory:"}}, checks=checks)
    assert f"Ran {checks.count('def test_')} tests" in program.run("-m", "django", "test", "checks").stderr


SHOP = """
import os, django
django.setup()
from django.db import connection
from django.db.transaction import atomic, on_commit
from batchq import current_job
from batchq.django import app

def write(name):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO orders VALUES (%s)", [name])

@app.job
def mail(name):
    with connection.cursor() as cursor, open("mails", "a") as file:
        cursor.execute("SELECT COUNT(*) FROM orders WHERE name = %s", [name])
        print(name, *cursor.fetchone(), file=file)

def place(name):
    write(name)
    mail.enqueue(name)

@app.job(durable=True, backoff=[0.01])
def checkout():
    job = current_job()
    with atomic():
        job.step("first", place, "kept step")
    with atomic():
        job.step("second", place, "repeated step")
        if job.attempt == 1:
            raise ConnectionError
"""
KILLED_AFTER_THE_COMMIT = """
from shop import *
from django.core.management import call_command
call_command("migrate", verbosity=0)
connection.cursor().execute("CREATE TABLE orders (name text)")
checkout.enqueue()
with atomic():
    on_commit(lambda: os._exit(0))
    place("single")
    mail.enqueue_many([("single",)] * 500)
"""
KILLED_BEFORE_THE_COMMIT = "from shop import *\nwith atomic():\n    place('uncommitted')\n    os._exit(0)"


@pytest.mark.slow_variants("sqlite|mysql")
@pytest.mark.process
def test_pool_runs_the_jobs_of_each_commit_once_despite_crashes_and_retried_steps(database_url, tmp_path):
    program = site(database_url, tmp_path, {}, shop=SHOP)
    program.run("-c", KILLED_AFTER_THE_COMMIT)
    program.run("-c", KILLED_BEFORE_THE_COMMIT)
    done = program.run("-m", "batchq", "start", "shop:app", "-n", "1", "--sweep", "50ms", "--burst")
    assert Counter((tmp_path / "mails").read_text().splitlines()) == {
        "single 1": 501,
        "kept step 1": 1,
        "repeated step 1": 1,
    }
    assert done.stderr.count("job_discarded") == 1


def test_pool_leaves_the_rows_of_another_store(tmp_path, starts_processes):
    require("django", "sqlalchemy")
    program = site(f"sqlite:///{tmp_path}/shop.db", tmp_path, {}, shop=SHOP)
    program.run("-c", KILLED_AFTER_THE_COMMIT)
    program.run("-m", "batchq", "start", "shop:app", "-n", "1", "--burst", "--url", f"spool:{tmp_path}/staging")
    assert not (tmp_path / "mails").exists()


WITHOUT_THE_APP = """
from batchq import App
app = App("memory:")
import django
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
from django.db import transaction
for commits in (False, True):
    with transaction.atomic():
        app.enqueue("mail", [commits])
        assert not list(app.jobs())
        transaction.set_rollback(not commits)
print([job.args for job in app.jobs()])
"""


def test_any_app_follows_django_and_warns_on_stderr(tmp_path, starts_processes):
    require("django")
    done = Program(tmp_path, {"script.py": WITHOUT_THE_APP}).run("script.py")
    assert done.stdout == "[[True]]\n"
    assert "script.py:11: RuntimeWarning: The transaction ended without a commit" in done.stderr


TENANT_SETTINGS = """
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "__main__"
SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "customers", "batchq.django"]
TENANT_APPS = ["django.contrib.contenttypes"]
INSTALLED_APPS = SHARED_APPS
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Domain"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
database = {"ENGINE": "django_tenants.postgresql_backend", "NAME": %r, "ATOMIC_REQUESTS": True}
DATABASES = {
    "default": database | {"OPTIONS": {"pool": True}},
    "replica": database | {"OPTIONS": {"options": "-c default_transaction_read_only=on"}},
}
BATCHQ = {"URL": "memory:", "OUTBOX": True}
"""
TENANT_MODELS = """
from django_tenants.models import DomainMixin, TenantMixin

class Customer(TenantMixin):
    pass

class Domain(DomainMixin):
    pass
"""


def test_tenant_schemas_a_replica_and_a_pool(postgres, tmp_path):
    require("django_tenants", "psycopg_pool")
    postgres.execute(f"alter database {postgres.name} set default_transaction_isolation = serializable")
    settings = TENANT_SETTINGS % postgres.name
    files = {
        "settings.py": settings,
        "tenants_only.py": settings + "SHARED_APPS = SHARED_APPS[:-1]\nTENANT_APPS += ['batchq.django']",
        "customers/__init__.py": "",
        "customers/models.py": TENANT_MODELS,
        "checks.py": Path(__file__).with_name("django_layouts.py").read_text(),
    }
    site = Program(tmp_path, files, DJANGO_SETTINGS_MODULE="settings", **postgres.env)
    done = site.run("checks.py")
    assert (done.stdout, "outbox_" in done.stderr) == ("checked\n", False)
    refused = site.run("-m", "django", "check", "--settings", "tenants_only", code=1)
    assert "put batchq.django in SHARED_APPS" in refused.stderr


@pytest.mark.process
def test_doctor_says_that_the_table_has_not_been_migrated(tmp_path):
    program = site(f"sqlite:///{tmp_path}/site.db", tmp_path, {})
    output = program.run("-m", "django", "batchq", "doctor", code=1).stdout  # The app has no handlers.
    assert "the outbox table does not exist" in output
    assert "jobs wait in batchq_outbox" not in output
