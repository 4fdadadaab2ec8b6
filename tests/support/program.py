"""Runs an application's files and commands in a temporary folder."""

import json
import subprocess
import sys

from tests.support.commands import environment

NOTES = """
import json

def note(*values):
    with open("notes.ndjson", "a") as file:
        file.write(json.dumps(values) + "\\n")
"""


class Program:
    """The application can call `notes.note(...)` to report to the test."""

    def __init__(self, folder, files, **env):
        self.folder = folder
        self.env = environment(BATCHQ_SPOOL=str(folder / "spool"), **env)
        for name, text in {"notes.py": NOTES, **files}.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)

    def run(self, *args, code=0):
        done = subprocess.run(
            [sys.executable, *args], cwd=self.folder, env=self.env, capture_output=True, text=True, timeout=100
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done

    def burst(self, *flags, app="tasks"):
        return self.run("-m", "batchq", "start", "-n", "1", "--burst", *flags, app)

    def notes(self):
        return [json.loads(line) for line in (self.folder / "notes.ndjson").read_text().splitlines()]
