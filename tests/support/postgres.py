"""A temporary PostgreSQL server on loopback."""

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from tests.support.servers import die_with_parent, free_port

HOST, USER = "127.0.0.1", "postgres"


def find_programs():
    """Return the directory of the server programs: the one on PATH, Debian's newest, or None."""
    if found := shutil.which("initdb"):
        return Path(found).resolve().parent
    debian = Path("/usr/lib/postgresql").glob("*/bin/initdb")
    return max((path.parent for path in debian), key=lambda path: float(path.parent.name), default=None)


@dataclass(frozen=True)
class Database:
    port: int
    name: str = "postgres"

    @property
    def env(self):
        """Environment variables that point libpq at this database."""
        return {"PGHOST": HOST, "PGPORT": str(self.port), "PGUSER": USER, "PGDATABASE": self.name}

    @property
    def url(self):
        """The URL for SQLAlchemy."""
        return f"postgresql+psycopg://{USER}@{HOST}:{self.port}/{self.name}"

    def execute(self, sql, params=None):
        """Run one statement on a new connection and return its rows."""
        import psycopg

        with psycopg.connect(host=HOST, port=self.port, user=USER, dbname=self.name, autocommit=True) as connection:
            cursor = connection.execute(sql, params)
            return cursor.fetchall() if cursor.description else []


@contextlib.contextmanager
def serve(programs):
    """Run a server and yield its default database."""
    with tempfile.TemporaryDirectory(prefix="batchq-postgres-") as folder:
        log = Path(folder, "log")
        options = {"cwd": folder, "stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root, so `nobody` must be able to read its programs.
            nobody = pwd.getpwnam("nobody")
            os.chown(folder, nobody.pw_uid, nobody.pw_gid)
            options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        with log.open("w") as output:
            initdb = [programs / "initdb", "-D", "data", "-U", USER, "-A", "trust", "-E", "UTF8", "--no-locale", "-N"]
            assert subprocess.run(initdb, stdout=output, **options).returncode == 0, log.read_text()
            port = str(free_port())
            command = [programs / "postgres", "-D", "data", "-h", HOST, "-p", port, "-k", "", "-F", "-B", "16MB"]
            server = subprocess.Popen(command, stdout=output, preexec_fn=die_with_parent, **options)
        try:
            while "ready to accept connections" not in log.read_text():
                assert server.poll() is None, log.read_text()
                time.sleep(0.02)
            yield Database(int(port))
        finally:
            server.send_signal(signal.SIGQUIT)
            server.wait()
