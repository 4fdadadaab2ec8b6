"""The transactional outbox through Django."""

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
BATCHQ = {"TEST": {"URL": "memory:"}, "OUTBOX": True}
"""


@pytest.mark.process
def test_outbox_checks_pass_under_djangos_test_runner(database_url, tmp_path):
    from sqlalchemy import make_url

    url = make_url(database_url)
    engine = "django.db.backends." + url.get_backend_name().replace("sqlite", "sqlite3")
    database = {"ENGINE": engine, "NAME": url.database, "HOST": url.host, "PORT": url.port, "USER": url.username}
    settings = SETTINGS % database
    files = {
        "settings.py": settings if "mysql" in engine else settings[settings.index("class Router") :],
        "checks.py": Path(__file__).with_name("django_checks.py").read_text(),
    }
    done = Program(tmp_path, files, DJANGO_SETTINGS_MODULE="settings").run("-m", "django", "test", "checks")
    assert "Ran 18 tests" in done.stderr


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
