"""The groups of `batchq.map`, on a manual clock. The test runs their jobs in its own process."""

import itertools
import os
import pickle
from types import SimpleNamespace

import pytest

from batchq import context
from batchq.core.json import orjson
from batchq.features.parallel import groups, journal, loop
from batchq.system.pipes import pipe


class Rig:
    """Whenever the loop waits, two workers each run a job."""

    def __init__(self, folder, monkeypatch):
        self.now_s, self.jobs, self.clock_starts = 0.0, [], []
        self.folder, self.pipe = str(folder), pipe()
        for module in (groups, journal):
            monkeypatch.setattr(module, "monotonic_ns", lambda: int(self.now_s * 1e9))
        for module in (groups, loop):
            monkeypatch.setattr(module, "monotonic", lambda: self.now_s)
        monkeypatch.setattr(loop, "wait_for", lambda *_, seconds: self.work())
        monkeypatch.setattr(loop.Loop, "_maintain", lambda _: None)
        monkeypatch.setattr(context, "current_job", lambda: SimpleNamespace(_ready=object()))
        monkeypatch.setattr(context, "enter", lambda *_: None)
        monkeypatch.setattr(journal.Slot, "own", SimpleNamespace(restart_clock=self.clock_starts.append), raising=False)

    def start(self, function, timeout_ms=None):
        def write(queue, jobs):
            self.jobs += [orjson.loads(job.row)["args"][0] for job in jobs]

        store = SimpleNamespace(monitor=lambda: SimpleNamespace(read=lambda *_: []))
        self.runner = journal.GroupRunner(function, None, self.folder, timeout_ms, self.pipe[1])
        return groups.Groups(SimpleNamespace(write=write, store=store), "f", self.runner, 2, self.pipe[0])

    def work(self):
        for _ in range(min(2, len(self.jobs))):
            self.runner.run(self.jobs.pop(0))

    def read_ahead(self, items, *, item_s=0.0, body_s=0.0):
        """Return the most items that were read and not yet yielded."""
        read, most = [], 0
        inputs = (read.append(None) or (item,) for item in items)
        results = loop.Loop(self.start(lambda _: self.sleep(item_s)), lambda: None, True, False)
        for count, _ in enumerate(results.run(inputs, lambda _: None)):
            most = max(most, len(read) - count)
            self.sleep(body_s)
        assert not os.listdir(self.folder)
        return most

    def sleep(self, seconds):
        self.now_s += seconds

    def send(self, sender, count):
        """Send items, of which the first half form one group."""
        sender._recent = 8000
        sender.unsent += [(n, "", pickle.dumps((n,)), 0) for n in range(count)]
        sender.send()


@pytest.fixture
def rig(tmp_path, monkeypatch):
    yield (rig := Rig(tmp_path, monkeypatch))
    for end in rig.pipe:
        os.close(end)


@pytest.mark.parametrize(
    ("item_s", "count", "least", "most"), [(0, 40_000, 8000, 8000), (0.001, 5000, 300, 700), (1, 50, 8, 10)]
)
def test_input_is_read_ahead_by_four_items_per_worker_and_half_a_second(rig, item_s, count, least, most):
    assert least <= rig.read_ahead(range(count), item_s=item_s) <= most


def test_slow_loop_holds_back_the_input(rig):
    assert rig.read_ahead(range(200), body_s=1) <= 16


def test_large_items_are_read_ahead_by_two_per_worker(rig, monkeypatch):
    monkeypatch.setattr(loop, "MAX_IN_FLIGHT_BYTES", 20_000)
    assert rig.read_ahead(itertools.repeat(bytes(20_000), 50)) == 4


def test_group_ends_at_its_deadline_and_returns_its_other_items(rig):
    sender = rig.start(lambda n: rig.sleep(0.15))
    rig.send(sender, 10)
    rig.runner.run(1)
    assert [item[0] for item, _ in sender.collect()] == [0, 1]
    assert [item[0] for item in sender._taken_back] == [2, 3, 4]


def test_each_item_has_the_whole_timeout_and_none_starts_after_it(rig):
    sender = rig.start(lambda n: rig.sleep(1 / 32), timeout_ms=80)
    rig.send(sender, 10)
    rig.runner.run(1)
    assert rig.clock_starts == [0, 31_250_000, 62_500_000]


def test_repeated_job_runs_only_the_item_that_was_interrupted(rig):
    calls = []

    def work(n):
        calls.append(n)
        if calls == [0, 1, 2]:
            raise KeyboardInterrupt

    sender = rig.start(work)
    rig.send(sender, 10)
    with pytest.raises(KeyboardInterrupt):
        rig.runner.run(1)
    rig.runner.run(1)
    rig.runner.run(1)
    assert [item[0] for item, _ in sender.collect()] == [0, 1, 2]
    rig.runner.run(1)
    assert calls == [0, 1, 2, 2]
