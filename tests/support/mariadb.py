"""A temporary MariaDB server on loopback."""

import contextlib
import getpass
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support.servers import die_with_parent, free_port
from tests.support.waiting import until


def find_program():
    return shutil.which("mariadbd", path=f"{os.environ['PATH']}:/usr/sbin")


@contextlib.contextmanager
def serve(program):
    """Run a server and yield its port. It has no accounts, so it needs no system tables."""
    with tempfile.TemporaryDirectory(prefix="batchq-mariadb-") as folder:
        log, port = Path(folder, "log"), free_port()
        options = {
            "datadir": folder,
            "socket": f"{folder}/socket",
            "user": getpass.getuser(),
            "bind-address": "127.0.0.1",
            "port": port,
            "innodb-buffer-pool-size": "16M",
            "innodb-log-file-size": "8M",
            "innodb-flush-log-at-trx-commit": 0,
        }
        command = [program, "--no-defaults", "--skip-grant-tables", *(f"--{key}={one}" for key, one in options.items())]
        with log.open("w") as output:
            server = subprocess.Popen(command, stdout=output, stderr=output, preexec_fn=die_with_parent)
        try:
            until(lambda: "ready for connections" in log.read_text() or server.poll() is not None, "MariaDB is ready")
            assert server.poll() is None, log.read_text()
            yield port
        finally:
            server.kill()
            server.wait()
