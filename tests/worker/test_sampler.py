"""How a worker finds the calls of a job, and divides its time among them."""

import asyncio
import gc
import itertools
import json
import os
import sys
import threading
import weakref
from functools import partial

import pytest

from batchq.core.util import switch_interval
from batchq.core.util.clock import monotonic_ns
from batchq.job import Claim
from batchq.master import places
from batchq.system.scoreboard import Sample, Scoreboard
from batchq.worker import frames, sampler, threads
from batchq.worker.cpu import timed
from batchq.worker.frames import Call
from batchq.worker.sampler import Sampler, Sighting

SECOND_NS = 1_000_000_000


@pytest.fixture
def slot():
    board = Scoreboard(1)
    slot = board.slot(0)
    slot.begin(Claim("default", "j", 1, 0, b""), "convert", monotonic_ns(), 0)
    yield slot
    os.close(board.fd)


def call(function, line=1, path="/app/images.py", module="images"):
    return Call(function, path, line, module)


def shares_in(slot, held_ms=0):
    return [tuple(share) for share in places.place_of(slot, slot.run(), held_ms).shares]


def sample_all(slot, *samples):
    stacks = iter(samples)
    watcher = Sampler(slot, lambda _: [Sighting(slot, 1, -(10**6) * SECOND_NS, "images", next(stacks)[0])])
    for _, seconds in samples:
        watcher.sample(seconds, min_age_s=1)


def test_application_calls_come_first_and_own_calls_are_left_out():
    library = call("loads", path=json.__file__, module="json")
    own = call("call_handler", path=frames.__file__, module=frames.__name__)
    installed = call("convert", path="/venv/lib/site-packages/shop/jobs.py", module="shop.jobs")
    resize = call("resize")
    assert frames.split_calls([library, resize, own, installed], "shop.tasks") == ([resize, installed], library)
    assert frames.split_calls([own, resize, installed], "images") == ([resize], None)
    assert frames.split_calls([library, own], "batchq.webhooks") == ([library], None)


@pytest.mark.parametrize("path", ["<string>", "<sqlalchemy generated _go() wrapper for sqlalchemy.orm.session.commit>"])
def test_function_that_a_library_has_generated_belongs_to_the_library(path):
    commit, save = call("commit", path=path, module="sqlalchemy.orm.session"), call("save")
    assert frames.split_calls([commit, save], "images") == ([save], commit)


def test_handler_without_a_file_belongs_to_the_application():
    library, handler = call("loads", path=json.__file__, module="json"), call("save", path="<stdin>", module="__main__")
    assert frames.split_calls([library, handler], "__main__") == ([handler], library)


@pytest.mark.parametrize(("caller", "functions"), [("runner.py", ["look"]), ("sync.py", [])])
def test_library_that_the_worker_calls_after_the_handler_is_not_the_jobs_place(caller, functions):
    def look():
        return frames.running_calls(threads.calls_of_thread(threading.get_ident())[1:])

    code = compile("look()", os.path.join(os.path.dirname(frames.__file__), caller), "eval")
    assert [one.function for one in eval(code)] == functions


def test_suspended_coroutine_is_followed_through_generators_and_wrappers():
    class Request:
        def __await__(self):
            return read().__await__()

    async def read():
        await asyncio.sleep(0)

    async def pages():
        yield await Request()

    async def fetch():
        async for _ in pages():
            pass

    async def attempt():
        await timed(fetch(), lambda now_ns: 0, [0])

    coroutine = attempt()
    coroutine.send(None)
    own, library = frames.split_calls(frames.awaiting_calls(coroutine), __name__)
    assert [one.function for one in own] == ["read", "pages", "fetch", "attempt"]
    assert library.module == "asyncio.tasks"
    with pytest.raises(StopIteration):
        coroutine.send(None)
    assert frames.awaiting_calls(coroutine) == []


class Variable:
    pass


def interrupted_before(step, look, interrupt):
    """Call `look`, and `interrupt` before one of its lines, as when another thread takes the GIL."""
    steps = itertools.count()

    def trace(frame, event, _):
        if event == "line" and next(steps) == step:
            interrupt()
        return trace

    sys.settrace(trace)
    try:
        look()
    finally:
        sys.settrace(None)
    return next(steps) > step


def test_function_that_returns_while_its_thread_is_read_frees_its_variables():
    def download(variables, entered, leave):
        variable = Variable()
        variables.append(weakref.ref(variable))
        entered.set()
        leave.wait()

    def try_at(step):
        variables, entered, leave = [], threading.Event(), threading.Event()
        thread = threading.Thread(target=download, args=(variables, entered, leave))
        thread.start()
        entered.wait()

        def finish():
            leave.set()
            thread.join()
            assert variables[0]() is None

        was_interrupted = interrupted_before(step, lambda: threads.calls_of_thread(thread.ident), finish)
        finish()
        return was_interrupted

    assert len(list(itertools.takewhile(try_at, range(1000)))) > 10


def test_coroutine_that_returns_while_it_is_read_frees_its_variables():
    async def download(variables):
        variable = Variable()
        variables.append(weakref.ref(variable))
        await asyncio.sleep(0)

    def try_at(step):
        coroutine = download(variables := [])
        coroutine.send(None)

        def finish():
            with pytest.raises(StopIteration):
                coroutine.send(None)
            assert variables[0]() is None

        return interrupted_before(step, lambda: frames.awaiting_calls(coroutine), finish)

    assert len(list(itertools.takewhile(try_at, range(1000)))) > 10


def test_sample_starts_no_garbage_collection_and_leaves_the_threshold(slot, monkeypatch, request):
    request.addfinalizer(partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(700)
    finalized, during = [], []

    def find(_):
        variable = Variable()
        variable.cycle = variable
        weakref.finalize(variable, finalized.append, True)
        del variable
        during.extend([len([[] for _ in range(50_000)]), len(finalized)])
        raise TimeoutError

    sampler.request_sample()
    with pytest.raises(TimeoutError):
        Sampler(slot, find)._run()
    assert (during, gc.get_threshold()[0]) == ([50_000, 0], 700)


def test_handler_is_found_while_a_library_runs_another_greenlet(monkeypatch):
    greenlet = pytest.importorskip("greenlet")
    monkeypatch.setattr(threads, "_main_greenlets", {})
    threads.register_thread()

    def dispatch():
        return threads.calls_of_thread(threading.get_ident())

    def render():
        return greenlet.greenlet(dispatch).switch()

    assert [one.function for one in render()[1:3]] == ["dispatch", "render"]


def test_function_has_one_share_with_its_busiest_lines(slot):
    sample_all(
        slot, ([call("resize", 42)], 3), ([call("resize", 41)], 4.5), ([call("resize", 7)], 0.5), ([call("save")], 2)
    )
    assert shares_in(slot) == [(80, "resize (images.py:41,42)"), (20, "save (images.py:1)")]


def test_c_call_that_has_not_returned_has_its_share(slot):
    assert places.place_of(slot, slot.run(), 0) is None
    assert places.place_of(slot, slot.run(), 9000).brief == "a C call that holds the GIL"
    sample_all(slot, ([call("load")], 1))
    assert shares_in(slot, 9000) == [(90, "a C call that holds the GIL"), (10, "load (images.py:1)")]


class Timeline:
    """Runs a sampler on a simulated clock. `job(seconds)` returns a function, and when it gives up the GIL."""

    def __init__(self, slot, monkeypatch, job):
        self.now_ns, self.job, self.function = 0, job, ""
        monkeypatch.setattr(sampler, "monotonic_ns", lambda: self.now_ns)
        monkeypatch.setattr(sampler, "MAX_CPU_SHARE", float("inf"))
        watcher = Sampler(slot, lambda _: [Sighting(slot, 1, 0, "images", [call(self.function)])])
        watcher._random.seed(1)
        watcher._wait = self.wait
        with pytest.raises(TimeoutError):
            watcher._run()

    def wait(self, due_ns):
        if due_ns > 200 * SECOND_NS:
            raise TimeoutError
        self.function, seconds = self.job(due_ns / 1e9)
        self.now_ns = round(seconds * 1e9)
        return False


def repeats_at_the_sampling_interval(seconds):
    return "slow" if seconds % sampler.PAUSE_S < 0.8 * sampler.PAUSE_S else "quick", seconds


def holds_the_gil(seconds):
    return ("slow", seconds // 1 + 0.8) if seconds % 1 < 0.8 else ("quick", seconds)


@pytest.mark.parametrize("job", [repeats_at_the_sampling_interval, holds_the_gil])
def test_function_with_four_fifths_of_the_time_gets_that_share(slot, monkeypatch, job):
    Timeline(slot, monkeypatch, job)
    percent, function = shares_in(slot)[0]
    assert function == "slow (images.py:1)"
    assert 76 <= percent <= 84


def test_deep_stack_with_long_names_fits_its_record(slot):
    stacks = [[call(f"{'函' * 99}{n + depth}", path=f"/{'数' * 99}\udcff.py") for depth in range(50)] for n in range(9)]
    sample_all(slot, *((stack, 1) for stack in stacks))
    sample = slot.sample(1)
    assert "函8 (" in sample.calls[0]
    assert sample.times


def test_sample_of_another_call_or_a_partly_written_one_is_not_shown(slot):
    slot.set_sample(1, Sample(0, ["resize (images.py:41)"], "", [], 0))
    assert (slot.sample(2), slot.last_seen(2)) == (None, "")
    slot._memory[slot._memory.find(b"resize")] = 0
    assert slot.sample(1) is None


@pytest.mark.parametrize(("own_s", "brief_s"), [(0.005, 0.000256), (0.02, 0.02), (0.0002, 0.0002)])
def test_switch_interval_is_short_only_just_before_a_sample(slot, monkeypatch, request, own_s, brief_s):
    """Keeping it short would slow down threads that compute, and make the sampler spin during a long C call."""
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(own_s)
    intervals, brief = [], []
    monkeypatch.setattr(sampler, "_sleep", lambda *_: brief.append(sys.getswitchinterval()))
    monkeypatch.setattr(sampler, "monotonic_ns", lambda: 10**12)

    def wait(due_ns):
        intervals.append(sys.getswitchinterval())
        if len(intervals) == 3:
            raise TimeoutError

    monkeypatch.setattr(sampler, "_is_requested_before", wait)
    with pytest.raises(TimeoutError):
        Sampler(slot, lambda _: [Sighting(slot, 1, 0, "images", [call("resize")])])._run()
    assert intervals == pytest.approx([own_s] * 3)
    assert brief == pytest.approx([brief_s], abs=2e-6)


def test_write_to_a_spool_that_begins_before_a_sample_keeps_its_short_interval(monkeypatch, request):
    """Otherwise a thread that computes would delay the write, and all writers that wait for its lock."""
    request.addfinalizer(partial(sys.setswitchinterval, sys.getswitchinterval()))
    sys.setswitchinterval(0.005)
    monkeypatch.setattr(switch_interval, "_may_change", True)
    monkeypatch.setattr(sampler, "_sleep", lambda *_: switch_interval.shorten())
    sampler._interrupt_after(0)
    assert sys.getswitchinterval() < 0.001
    switch_interval.restore()
    assert sys.getswitchinterval() == 0.005
