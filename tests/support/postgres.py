"""A temporary PostgreSQL server on loopback."""

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from tests.support.servers import die_with_parent, free_port
from tests.support.waiting import until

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


def _process_options(folder):
    options = {"cwd": folder, "stdin": subprocess.DEVNULL, "stderr": subprocess.STDOUT}
    if os.geteuid() == 0:
        # PostgreSQL and PgBouncer refuse to run as root, so `nobody` must be able to read their programs.
        nobody = pwd.getpwnam("nobody")
        os.chown(folder, nobody.pw_uid, nobody.pw_gid)
        options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
    return options


@contextlib.contextmanager
def _running(command, folder, ready_text):
    log = Path(folder, "log")
    with log.open("w") as output:
        server = subprocess.Popen(command, stdout=output, preexec_fn=die_with_parent, **_process_options(folder))
    try:
        until(lambda: ready_text in log.read_text() or server.poll() is not None, "the server is ready")
        assert server.poll() is None, log.read_text()
        yield
    finally:
        server.send_signal(signal.SIGQUIT)
        server.wait()


@contextlib.contextmanager
def cluster(programs):
    """Yield the default database of a new cluster, and a function whose context manager runs its server."""
    with tempfile.TemporaryDirectory(prefix="batchq-postgres-") as folder:
        initdb = [programs / "initdb", "-D", "data", "-U", USER, "-A", "trust", "-E", "UTF8", "--no-locale", "-N"]
        done = subprocess.run(initdb, stdout=subprocess.PIPE, text=True, **_process_options(folder))
        assert done.returncode == 0, done.stdout
        port = free_port()
        command = [programs / "postgres", "-D", "data", "-h", HOST, "-p", str(port), "-k", "", "-F", "-B", "16MB"]
        yield Database(port), lambda: _running(command, folder, "ready to accept connections")


@contextlib.contextmanager
def serve(programs):
    """Run a server and yield its default database."""
    with cluster(programs) as (database, running), running():
        yield database


def find_pgbouncer():
    return shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")


@contextlib.contextmanager
def behind_pgbouncer(database):
    """Run PgBouncer in transaction mode, and yield the database as its clients reach it."""
    with tempfile.TemporaryDirectory(prefix="batchq-pgbouncer-") as folder:
        port = free_port()
        Path(folder, "pool.ini").write_text(
            f"[databases]\n{database.name} = host={HOST} port={database.port} user={USER}\n"
            f"[pgbouncer]\nlisten_addr = {HOST}\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = any\npool_mode = transaction\nserver_login_retry = 0\n"
        )
        with _running([find_pgbouncer(), "pool.ini"], folder, "process up"):
            yield Database(port, database.name)
