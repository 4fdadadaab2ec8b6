"""Deploys random changes to a durable handler while its jobs wait or are retried.

The model knows what each job has done. A job must go on from its last call as the current code says, and repeat
nothing. If the code lacks that call, or makes a new one before it, the job must do nothing.
"""

import random
from collections import Counter
from dataclasses import dataclass, field, replace
from itertools import count

import pytest

from batchq import App, BatchqError, State, current_job, fixed
from batchq.client.wait_reasons import needs_deployment

CHANGES = ("add", "remove", "rename", "move")
SEEDS = [14, pytest.param(500, marks=pytest.mark.chaos)]


@dataclass(frozen=True)
class Line:
    kind: str
    name: str
    #: The names of patches, and the answers that the line needs.
    conditions: tuple = ()


@dataclass
class Model:
    """One job."""

    ref: object
    #: The names of the steps that it has completed and the sleeps and waits that it has begun.
    done: list = field(default_factory=list)
    #: The patches that it has passed under code that lacked them.
    passed_patches: set = field(default_factory=set)
    has_ended: bool = False

    def path(self, code):
        return [
            line.name
            for line in code
            if all((name not in self.passed_patches) == answer for name, answer in line.conditions)
        ]

    def expected(self, code):
        """Return all that the job does if this code stays, or None if it is parked."""
        path = self.path(code)
        if self.done and (self.done[-1] not in path or not set(path[: path.index(self.done[-1])]) <= set(self.done)):
            return None
        return self.done + [name for name in path if name not in self.done]


class Simulation:
    def __init__(self, seed, app, harness):
        self.rng, self.app, self.harness = random.Random(seed), app, harness
        self.names, self.jobs, self.seen = count(), {}, Counter()
        self.code = [self.new_line() for _ in range(6)]
        self.history = [self.code]
        self.is_flaky = True
        handler = self.rng.choice((self.handler, self.async_handler))
        self.work = app.job(name="work", durable=True, result=True, max_attempts="unlimited", backoff=fixed(60))(
            handler
        )

    def new_line(self, *conditions):
        return Line(self.rng.choice(("step", "step", "sleep", "wait")), f"call {next(self.names)}", conditions)

    def effect(self, name):
        if self.is_flaky and self.rng.random() < 0.3:
            raise OSError
        self.effects[current_job().id].append(name)

    def handler(self):
        job = current_job()
        for line in self.code:
            if all(job.patched(name) == answer for name, answer in line.conditions):
                if line.kind == "step":
                    job.step(line.name, self.effect, line.name)
                else:
                    job.sleep(line.name, 60) if line.kind == "sleep" else job.wait_for(line.name)

    async def async_handler(self):
        job = current_job()
        for line in self.code:
            if all([await job.apatched(name) == answer for name, answer in line.conditions]):
                if line.kind == "step":
                    await job.astep(line.name, self.effect, line.name)
                else:
                    await (job.asleep(line.name, 60) if line.kind == "sleep" else job.await_for(line.name))

    def deploy(self, change, is_patched):
        """Add, remove, rename or move one call. A patch keeps the old line for the jobs that have passed it."""
        code = [*self.code]
        plain = [n for n, line in enumerate(code) if not line.conditions]
        if not plain or (is_patched and change == "move"):
            change = "add"
        at = self.rng.randint(0, len(code)) if change == "add" else self.rng.choice(plain)
        patch = f"patch {next(self.names)}"
        old = [] if change == "add" else [code.pop(at)]
        if change == "move":
            code.insert(self.rng.randint(0, len(code)), *old)
        else:
            new = [] if change == "remove" else [self.new_line(*[(patch, True)] * is_patched)]
            code[at:at] = [replace(line, conditions=((patch, False),)) for line in old if is_patched] + new
        for job in self.jobs.values():
            if job.done and job.done[-1] in [line.name for line in self.code[at:]]:
                job.passed_patches.add(patch)
        self.code = code
        self.history.append(code)
        self.seen[f"{change}{' with a patch' * is_patched}"] += 1

    def run(self):
        """Signal the jobs, run them for a minute, and compare them with the model."""
        jobs = [job for job in self.jobs.values() if not job.has_ended]
        for job in jobs:
            for name in job.ref.get().waits_for or ():
                job.ref.signal(name)
        verdicts = [self.fits(job) for job in jobs]
        self.effects = {job.ref.id: [] for job in jobs}
        self.harness.run_for(61)
        for job, fits in zip(jobs, verdicts, strict=True):
            expected, stored = job.expected(self.code), job.ref.get()
            steps = self.app.steps(job.ref.id).steps
            done = [step.label for step in steps]
            assert self.effects[job.ref.id] == [
                step.label for step in steps[len(job.done) :] if step.key.kind == "step"
            ]
            assert fits == (expected is not None)
            assert (needs_deployment(stored) == "changed_steps") == (expected is None)
            job.has_ended = stored.state is State.COMPLETED
            assert done == (job.done if expected is None else expected if job.has_ended else expected[: len(done)])
            job.done = done
            self.seen["parked" if expected is None else "completed" if job.has_ended else "goes on"] += 1

    def fits(self, job):
        try:
            self.harness.replay(self.harness.snapshot(job.ref.id))
        except BatchqError:
            return False
        return True

    def start_job(self):
        ref = self.work.enqueue()
        self.jobs[ref.id] = Model(ref)

    def finish(self):
        self.is_flaky = False
        for _ in range(len(self.code) + 2):
            self.run()


def simulate(seed, changes, is_patched):
    app = App("memory:")
    with app.testing() as harness:
        simulation = Simulation(seed, app, harness)
        for _ in range(3):
            simulation.start_job()
            simulation.run()
        for change in changes:
            simulation.deploy(change, is_patched)
            simulation.start_job()
            simulation.run()
        simulation.finish()
    return simulation


@pytest.mark.gate
@pytest.mark.parametrize("seeds", SEEDS)
def test_after_one_change_a_job_does_what_the_old_or_the_new_code_means_or_is_parked(seeds):
    seen = Counter()
    for seed in range(seeds):
        simulation = simulate(seed, [CHANGES[seed % 4]], seed % 7 > 3)
        seen += simulation.seen
        for job in simulation.jobs.values():
            meanings = [job.path(code) for code in simulation.history]
            assert job.done in meanings if job.has_ended else job.expected(simulation.code) is None, seed
    assert len(seen) == 10, seen


@pytest.mark.gate
@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("is_patched", [False, True])
def test_after_many_changes_a_job_goes_on_from_its_last_call_or_is_parked(seeds, is_patched):
    seen = Counter()
    for seed in range(seeds // 4):
        seen += simulate(seed, random.Random(seed).choices(CHANGES, k=4), is_patched).seen
    assert seen["completed"]
    assert bool(seen["parked"]) != is_patched
