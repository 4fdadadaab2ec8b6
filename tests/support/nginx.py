"""batchq's HTTP servers as processes, and a real nginx in front of them. All listen on loopback."""

import re
import shutil
import socket
import subprocess
from contextlib import contextmanager

from tests.support.commands import BATCHQ, environment
from tests.support.dependencies import unavailable
from tests.support.servers import die_with_parent, free_port
from tests.support.waiting import DEADLINE_S, until

_CONFIGURATION = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off;
    proxy_http_version 1.0;  # The default before 1.29.7. SECURITY.md describes the limit of later versions.
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server {{ listen 127.0.0.1:{port}; {location} }}
}}
"""


def find_nginx():
    return shutil.which("nginx") or shutil.which("/usr/sbin/nginx") or unavailable("nginx is not installed")


@contextmanager
def _running(command, **options):
    with subprocess.Popen(command, preexec_fn=die_with_parent, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            process.wait(DEADLINE_S)


@contextmanager
def serving(folder, *arguments, **variables):
    """Run a command that has --port, on the folder's spool. Provide the address that it prints."""
    log, env = folder / "server.log", environment(BATCHQ_SPOOL=str(folder / "spool"), **variables)
    command = [*BATCHQ, *arguments, "--port", "0"]
    with log.open("w") as stream, _running(command, cwd=folder, env=env, stderr=stream) as process:

        def address():
            assert process.poll() is None, log.read_text()
            return re.search(r"listening on (http\S+)\s", log.read_text())

        yield until(address, "the server listens")[1]


@contextmanager
def nginx(folder, location):
    """Run nginx with this `location` block, and provide its address."""
    port = free_port()
    (folder / "nginx.conf").write_text(_CONFIGURATION.format(port=port, location=location))

    def is_up():
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    with _running([find_nginx(), "-p", folder, "-c", "nginx.conf", "-e", "stderr"]):
        until(is_up, "nginx listens")
        yield f"http://127.0.0.1:{port}"


def bare_proxy(address, path="/"):
    """Return the simplest block, with which nginx adds no header and replaces the client's Host."""
    return f"location {path} {{ proxy_pass {re.match(r'http://[^/]+', address)[0]}/; }}"
