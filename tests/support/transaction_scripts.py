"""Seeded jobs that mix steps, checkpoints, savepoints, commits, rollbacks and a failure.

Each step or checkpoint follows a write of its own number. The database alone says which of them must have been saved.
A test copies this file into a Django program, so it imports nothing from the tests.
"""

from contextlib import nullcontext, suppress
from itertools import count
from random import Random

from batchq import App, current_job

#: A script writes fewer numbers than this.
MAX_WRITES = 30


class Undo(Exception):
    """Leaves a transaction or a savepoint with a rollback."""


class Script:
    """Runs on a database with the methods `transaction`, `savepoint`, `write`, `write_duplicate` and `written`."""

    def __init__(self, seed, database):
        self.random = Random(seed)
        self.database = database
        self.fails_at = self.random.randrange(2, MAX_WRITES)
        self.numbers = count(1)
        self.kinds = {}
        self.trace = []

    def run(self, job):
        for _ in range(self.random.randint(1, 3)):
            self._block(job, depth=0)
        raise OSError("the end")

    def _block(self, job, depth):
        with suppress(Undo), self.database.savepoint() if depth else self.database.transaction():
            self.trace.append("(")
            for _ in range(self.random.randint(1, 4)):
                if depth < 3 and self.random.random() < 0.35:
                    self._block(job, depth + 1)
                else:
                    self._write(job)
            end = self.random.choice(["commit", "commit", "commit", "rollback", "duplicate"])
            self.trace.append(f"{end})")
            if end == "duplicate":
                self.database.write_duplicate()
            if end != "commit":
                raise Undo

    def _write(self, job):
        number = next(self.numbers)
        if number == self.fails_at:
            raise OSError("the end")
        kind = self.kinds[number] = self.random.choice(["step", "checkpoint"])
        how = self.random.choice(["add", "edit", "delete", "flush", "statement"])
        self.trace.append(f"{kind}:{how}:{number}")
        if kind == "step":
            job.step(str(number), self.database.write, number, how)
        else:
            self.database.write(number, how)
            job.checkpoint(number)


def check_seeds(database, handler=lambda function: function(current_job()), *, seeds, time_limit=nullcontext):
    """`handler` is a job's function. It must call its argument with the job."""
    app = App("memory:")
    calls = []

    @app.job(max_attempts=1)
    def work():
        return handler(calls.pop())

    with app.testing(inline=True):
        for seed in seeds:
            script = Script(seed, database)
            calls += [script.run, lambda job: database.prepare()]
            with time_limit(seed):
                assert work.enqueue().status() != "dead"
                job = work.enqueue().get()
            story = f"seed {seed}: {' '.join(script.trace)}"
            assert job.errors[0]["error"] == "the end", (story, job.errors)
            written = sorted(database.written())
            steps = [number for number in written if script.kinds[number] == "step"]
            cursor = max(set(written) - set(steps), default=None)
            saved = ([int(step.key.name) for step in app.steps(job.id).steps], job.cursor)
            assert saved == (steps, cursor), f"{story}: saved {saved}, but the database has {(steps, cursor)}"
