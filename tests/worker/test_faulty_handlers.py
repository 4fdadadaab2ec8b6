"""Handlers that crash, raise unusual exceptions, or return results that cannot be stored."""

import os
import re
import signal
import sys

from batchq.core.formats.states import State
from batchq.job import Job
from tests.support.pool_commands import all_jobs, app_on, call
from tests.support.pools import on_redis, on_spool
from tests.support.rig import Rig
from tests.support.snippets import time_limits_after
from tests.support.waiting import DEADLINE_S
from tests.worker.faulty_app import HEAD

CRASHES = """
@kind
def reads_null():
    ctypes.string_at(0)

@kind
def aborts():
    os.abort()

@kind
def exits_0():
    os._exit(0)

@kind
def exits_3():
    os._exit(3)

@kind
def kills_itself():
    os.kill(os.getpid(), signal.SIGKILL)

@kind
def terminates_itself():
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.kill(os.getpid(), signal.SIGTERM)

@kind
def divides():
    signal.signal(signal.SIGFPE, signal.SIG_DFL)
    os.kill(os.getpid(), signal.SIGFPE)

@kind
def eats_memory():
    limits = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (1 << 30, limits[1]))
    try:
        return len(bytearray(2 << 30))
    finally:
        # Python can hang if the worker's next job runs out of memory.
        resource.setrlimit(resource.RLIMIT_AS, limits)

@kind
def recurses_natively():
    sys.setrecursionlimit(10**7)
    deep = []
    for _ in range(10**5):
        deep = [deep]
    return repr(deep)
"""

CRASH_MESSAGES = {
    "reads_null": "SIGSEGV",
    "aborts": "SIGABRT",
    "exits_0": "exit code 0",
    "exits_3": "exit code 3",
    "kills_itself": "SIGKILL",
    "terminates_itself": "SIGTERM",
    "divides": "SIGFPE",
    "eats_memory": "",
    "recurses_natively": "",
}


def run_bad(rig: Rig, app: str, names: list[str], good: int = 60) -> dict[str, Job]:
    """Run the faulty jobs among good ones, check that each dies after two attempts, and return them by name."""
    rig.app(HEAD + app)
    jobs = {name: rig.enqueue("bad", name) for name in names}
    fine = rig.enqueue_many("work", [(n,) for n in range(good)])
    pool = rig.start("--max-crashes", "5", n=2, ready=False)
    rig.until_counts(dead=len(names))
    probe = rig.enqueue("work")
    rig.until_started(probe)
    rig.until_counts(done=len(fine) + 1, active=0, pending=0)
    dead = {}
    for name, job in jobs.items():
        assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 2], name
        dead[name] = rig.job(job)
    rig.until(lambda: len(pool.workers()) == 2, "both workers are running again")
    assert pool.process.poll() is None
    assert pool.stop() == 0
    return dead


@on_spool
def test_crash_is_a_failed_attempt_that_names_its_cause(rig: Rig) -> None:
    # Only Linux enforces RLIMIT_AS.
    names = [name for name in CRASH_MESSAGES if name != "eats_memory" or sys.platform == "linux"]
    for name, dead in run_bad(rig, CRASHES, names).items():
        error = dead.errors[0]["error"]
        assert CRASH_MESSAGES[name] in error, (name, error)
        assert error.strip(), name


BASE_EXCEPTIONS = """
import asyncio, io

class Own(BaseException):
    pass

class Text(str):
    pass

@kind
def system_exit_0():
    raise SystemExit(0)

@kind
def system_exit_text():
    raise SystemExit("x")

@kind
def keyboard_interrupt():
    raise KeyboardInterrupt

@kind
def generator_exit():
    raise GeneratorExit

@kind
def own_base():
    raise Own("mine")

@kind
def cancelled_error():
    raise asyncio.CancelledError

@kind
def stop_iteration():
    raise StopIteration(3)

@kind
def with_a_cause():
    raise ValueError(Text("wrong")) from KeyError(Text("cause"))

@kind
def quits():
    quit()

@kind
def exits_in_a_thread():
    thread = threading.Thread(target=sys.exit)
    thread.start()
    thread.join()
    raise RuntimeError("the thread has left")
"""


@on_spool
def test_base_exceptions_fail_the_attempt_and_not_the_worker(rig: Rig) -> None:
    names = re.findall(r"@kind\ndef (\w+)", BASE_EXCEPTIONS)
    kinds = {
        "system_exit_0": "SystemExit",
        "system_exit_text": "SystemExit",
        "keyboard_interrupt": "KeyboardInterrupt",
        "generator_exit": "GeneratorExit",
        "own_base": "Own",
        "cancelled_error": "CancelledError",
        "stop_iteration": "StopIteration",
        "with_a_cause": "ValueError",
        "quits": "SystemExit",
        "exits_in_a_thread": "RuntimeError",
    }
    for name, dead in run_bad(rig, BASE_EXCEPTIONS, names).items():
        assert (dead.reason, dead.errors[0]["kind"]) == ("max_attempts", kinds[name]), name


UNUSUAL_EXCEPTIONS = """
import socket

class Three(Exception):
    def __init__(self, one, two, three):
        super().__init__(one)

class NoText(Exception):
    def __str__(self):
        raise RuntimeError("no text")

class NoRepr(Exception):
    def __repr__(self):
        return 7

class NoReduce(Exception):
    def __reduce__(self):
        raise RuntimeError("no way")

@kind
def three_arguments():
    raise Three(1, 2, 3)

@kind
def holds_a_lock():
    raise ValueError(threading.Lock(), socket.socket())

@kind
def no_text():
    raise NoText

@kind
def no_repr():
    raise NoRepr("text") from NoRepr("cause")

@kind
def no_reduce():
    raise NoReduce("text")

@kind
def a_megabyte():
    raise ValueError("x" * (1 << 20))

@kind
def a_circle_of_causes():
    one, two = ValueError("one"), ValueError("two")
    one.__cause__, two.__cause__ = two, one
    raise one

@kind
def groups_in_groups():
    error = ValueError("inmost")
    for depth in range(50):
        error = ExceptionGroup(f"depth {depth}", [error])
    raise error

@kind
def five_thousand_frames():
    sys.setrecursionlimit(20_000)
    def deeper(n):
        if n == 0:
            raise ValueError("deep")
        deeper(n - 1)
    deeper(5000)

@kind
def a_local_class():
    class Local(Exception):
        pass
    raise Local("local")

@kind
def notes_that_are_none():
    error = ValueError("noted")
    error.__notes__ = 7
    raise error
"""


@on_spool
def test_unusual_exceptions_are_recorded_with_a_type_and_bounded_text(rig: Rig) -> None:
    names = re.findall(r"@kind\ndef (\w+)", UNUSUAL_EXCEPTIONS)
    for name, dead in run_bad(rig, UNUSUAL_EXCEPTIONS, names).items():
        error = dead.errors[0]
        assert dead.reason == "max_attempts", name
        assert error["kind"] in ("Three", "ValueError", "NoText", "NoRepr", "NoReduce", "ExceptionGroup", "Local"), name
        assert error["error"], name
        assert len(str(error)) < 40_000, name


TEXTS = """
TEXTS = [
    "with \\0 inside",
    "x" * (5 << 20),
    "lone \\udcff surrogate",
    "\\x1b[31mred\\x1b[0m \\x9b31m",
    "two\\nlines\\r\\nthree",
    b"bytes",
    "",
    "\\u202eright to left",
    "\\x07bell\\x08",
]

@app.job(**OPTIONS)
def raises_text(n):
    note("S")
    raise ValueError(TEXTS[n])
"""


def test_any_error_text_is_stored_and_listed_on_one_printable_line(rig: Rig) -> None:
    rig.app(HEAD + TEXTS)
    jobs = [rig.enqueue("raises_text", n) for n in range(9)]
    rig.run_burst(n=2)
    for job in jobs:
        assert [entry.attempt for entry in rig.ledger.starts(job)] == [1, 2]
        dead = rig.job(job)
        assert (dead.state, dead.errors[0]["kind"]) == (State.DEAD, "ValueError")
        assert 0 < len(dead.errors[0]["error"].encode("utf-8", "surrogatepass")) <= 8192
    shown = call(rig, "jobs", "--state", "dead").ended(0).out
    assert len([line for line in shown.splitlines() if "raises_text" in line]) == 9
    assert not re.search(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e]", shown)
    assert len(call(rig, "jobs", "--state", "dead", "--json").lines) == 9


RESULTS = """
class Lazy:
    def __iter__(self):
        raise RuntimeError("not now")

def circle():
    one = []
    one.append(one)
    return one

VALUES = {
    "object": object,
    "generator": lambda: (n for n in range(3)),
    "file": lambda: open(__file__),
    "large": lambda: "x" * (50 << 20),
    "mixed keys": lambda: {1: "a", "1": "b"},
    "circle": circle,
    "lazy": Lazy,
    "set in a tuple": lambda: (1, {2}),
    "set": lambda: {1},
    "surrogate": lambda: "\\udcff",
}

@app.job(result=True, **OPTIONS)
def returns(name):
    note("S")
    return VALUES[name]()

@app.job(result=True)
def nothing():
    return None

@app.job(**OPTIONS)
def not_kept(name):
    note("S")
    return VALUES[name]()
"""


@on_spool
def test_result_that_cannot_be_stored_kills_the_job_without_a_retry(rig: Rig) -> None:
    rig.app(HEAD + RESULTS)
    names = re.findall(r'"([\w ]+)": ?(?:lambda|object|circle|Lazy)', RESULTS)
    assert len(names) == 10
    jobs = {name: rig.enqueue("returns", name) for name in names}
    ignored = [rig.enqueue("not_kept", name) for name in names]
    none = rig.enqueue("nothing")
    pool = rig.start(n=2)
    stats = rig.until_counts(dead=len(jobs), done=len(ignored) + 1, active=0)
    assert stats.counts["completed"] == 1
    assert rig.job(none).result is None
    for name, job in jobs.items():
        dead = rig.job(job)
        assert len(rig.ledger.starts(job)) == 1, name
        assert dead.reason == "bad_result", name
        assert "result" in dead.errors[0]["error"], (name, dead.errors[0])
    with app_on(rig) as app:
        kept = app.enqueue("nothing", result=True)
        assert kept.result(timeout=DEADLINE_S) is None
    assert pool.stop() == 0
    assert pool.log().count("worker_died") == 0


@on_redis
def test_timeout_cancellation_crash_and_shutdown_are_reported_differently(rig: Rig) -> None:
    rig.app(
        HEAD
        + time_limits_after("S")
        + """
@app.job(max_attempts=1)
def long(limit):
    note("S")
    time.sleep(3600)
"""
    )
    cancelled, killed, cut = (rig.enqueue("long", n) for n in range(3))
    timed = rig.enqueue("long", 9, timeout_ms=300, max_attempts=1)
    pool = rig.start("--grace", "200ms", "--shutdown-timeout", "200ms", n=4)
    for job in (timed, cancelled, killed, cut):
        rig.until_started(job)
    call(rig, "cancel", cancelled).ended(0)
    os.kill(rig.ledger.starts(killed)[0].pid, signal.SIGKILL)
    rig.until_counts(cancelled=1, crashed=1, timed_out=1)
    assert pool.stop() == 0
    stats = rig.stats()
    assert (rig.job(timed).reason, rig.job(killed).reason) == ("timed_out", "crashed")
    assert rig.store.get("default", cancelled) is None
    assert (rig.job(cut).state, rig.job(cut).attempt) == (State.PENDING, 0)
    assert rig.job(cut).errors[0]["kind"] == "Interrupted"
    assert [stats.totals[name] for name in ("timed_out", "cancelled", "crashed")] == [1, 1, 1]
    log = pool.log()
    assert all(word in log for word in ("timed_out", "cancel", "SIGKILL", "interrupted"))
    assert len(all_jobs(rig, State.DEAD)) == 2
