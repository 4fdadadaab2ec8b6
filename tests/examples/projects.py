"""Copies an example project, and runs the commands that its README shows."""

import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress

import httpx
import psutil

from tests.support import ROOT
from tests.support.commands import environment
from tests.support.dependencies import require
from tests.support.servers import die_with_parent, free_port
from tests.support.waiting import DEADLINE_S, until

EXAMPLES = ROOT / "examples"
SHOPS = ("django_project", "flask_project", "fastapi_project")
_PACKAGES = {
    "django_project": ("dj_database_url", "dotenv"),
    "flask_project": ("flask_migrate", "dotenv", "email_validator"),
    "fastapi_project": ("fastapi", "alembic", "aiosqlite", "pydantic_settings", "email_validator"),
    "uploads": (),
}


class Project:
    def __init__(self, name, parent, **env):
        require(*_PACKAGES[name])
        self.name = name
        leftovers = shutil.ignore_patterns("var", "shop.db*", "__pycache__", ".venv")
        self.folder = shutil.copytree(EXAMPLES / name, parent / name, ignore=leftovers)
        self.env = environment(**env)
        # The shell's variables would override .env, and a test could then send real mail.
        for variable in ("SMTP_HOST", "SMTP_PORT", "MAIL_FROM", "FLASK_APP", "PYTEST_ADDOPTS"):
            self.env.pop(variable, None)
        self.batchq = "python manage.py batchq" if name == "django_project" else "batchq"

    def documented(self, *words):
        """Return the one command in the README that has any of these words."""
        commands = (self.folder / "README.md").read_text().split("```")[1].splitlines()
        [command] = [line for line in commands if any(word in line for word in words)]
        return command.partition("#")[0].strip()

    def append(self, name, text):
        with (self.folder / name).open("a") as file:
            file.write(text)

    def run(self, command):
        """Return a command's output. Only the test's own time limit applies, because some commands do much work."""
        done = subprocess.run(_arguments(command), cwd=self.folder, env=self.env, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    @contextmanager
    def running(self, command, log_name):
        """Run a command in the background, and yield the path of its log."""
        log = self.folder / log_name
        with log.open("wb") as output:
            process = psutil.Popen(
                _arguments(command),
                cwd=self.folder,
                env=self.env,
                stdout=output,
                stderr=output,
                preexec_fn=die_with_parent,
            )
        try:
            yield log
        finally:
            with suppress(psutil.NoSuchProcess):
                process.terminate()
            process.wait(DEADLINE_S)
            print(log.read_text())  # pytest shows this if the test failed.

    def migrate(self):
        self.run(self.documented("migrate", "upgrade"))

    def add_endpoint(self, url):
        """Return the endpoint's secret."""
        return self.run(self.documented("endpoint").replace("http://127.0.0.1:8765/hook", url)).strip()

    @contextmanager
    def serving(self):
        """Run the web server, and yield a function that posts an order."""
        port = free_port()
        command = self.documented("terminal 2").replace("runserver", "runserver --noreload 8000")
        encoding = "json" if "--json" in self.documented("curl") else "data"
        with (
            self.running(command.replace("8000", str(port)), "web.log"),
            httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=DEADLINE_S) as client,
        ):
            until(lambda: _is_listening(port), "the web server listens")
            yield lambda email: client.post("/orders", headers={"Connection": "close"}, **{encoding: {"email": email}})


def _arguments(command):
    program, *rest = shlex.split(command)
    if program == "python":
        return [sys.executable, *rest]
    # With -P, the working directory is not on the path, as with the program's own script.
    return [sys.executable, "-P", "-m", program, *rest]


def _is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
