"""The transactional outbox through Django."""

from pathlib import Path

import pytest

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
BATCHQ = {"URL": "memory:", "OUTBOX": True}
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
    assert "Ran 10 tests" in done.stderr
