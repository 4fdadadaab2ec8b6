"""`batchq.map` in real scripts."""

import re
import signal
import sys
import textwrap

import pytest

import batchq
from tests.support.dependencies import require
from tests.support.mounts import small
from tests.support.program import Program
from tests.support.snippets import FAST_STATUS
from tests.support.waiting import until

pytestmark = pytest.mark.process

IMPORTS = "import batchq, decimal, itertools, os, signal, sys, threading, time\nfrom notes import note\n"
NO_PRELOAD = "import functools\nbatchq.map = functools.partial(batchq.map, preload=False)\n"
both_kinds = pytest.mark.parametrize(
    "script", ["", pytest.param(NO_PRELOAD, marks=pytest.mark.slow)], ids=["fork", "no preload"], indirect=True
)


@pytest.fixture
def script(request, tmp_path):
    imports = IMPORTS + getattr(request, "param", "")

    def run(source, *args, code=0, **env):
        (tmp_path / "tmp").mkdir(exist_ok=True)
        files = {"script.py": imports + textwrap.dedent(source)}
        run.program = Program(tmp_path, files, TMPDIR=str(tmp_path / "tmp"), **env)
        done = run.program.run("script.py", *args, code=code)
        until(lambda: not list((tmp_path / "tmp").iterdir()), "the temporary files are deleted")
        return done

    return run


def test_interrupted_map_names_its_running_item_and_its_place(script):
    source = """
    from batchq.features.parallel.loop import Loop
    def read_model():
        threading.Event().wait()
    def fit(shop):
        if shop == 17:
            read_model()
    wait = Loop._wait
    def wait_or_interrupt(loop):
        if "read_model" in "".join(loop.groups.describe_running()):
            batchq.features.parallel.loop.wait_for = lambda *_, **__: signal.raise_signal(signal.SIGINT)
        wait(loop)
    Loop._wait = wait_or_interrupt
    list(batchq.map(fit, range(40), processes=1))
    """
    last_line = script(FAST_STATUS + textwrap.dedent(source), code=-signal.SIGINT).stderr.splitlines()[-1]
    assert re.fullmatch(r"batchq.map: item 17 \(from 0\) was running for .+, in read_model \(.+ < fit \(.+", last_line)


@pytest.mark.smoke
def test_any_callable_and_any_picklable_value(script):
    source = """
    decimal.getcontext().rounding = decimal.ROUND_HALF_UP
    def rounder(unit):
        return lambda amount: amount.quantize(decimal.Decimal(unit))
    print(*batchq.map(rounder("0.01"), [decimal.Decimal("0.125")], processes=1))
    values = [(float("nan"), {1: 2**100}), os.urandom(1 << 20), [0.5] * 40_000]
    async def pair(value, other):
        return value, other
    found = list(batchq.map(pair, values, itertools.repeat(7), processes=2))
    print(repr(found) == repr([(value, 7) for value in values]))
    """
    done = script(source, BATCHQ_TIMEOUT="1ms", BATCHQ_QUEUES="other", BATCHQ_EAGER="true")
    assert (done.stdout, done.stderr) == ("0.13\nTrue\n", "")


@both_kinds
def test_each_failure_costs_only_its_item(script):
    source = """
    class Refused(Exception):
        def __init__(self, code, why):
            super().__init__(f"{why} ({code})")
            self.code = code
    def work(kind):
        class Local(Exception): ...
        match kind:
            case "raise": raise Refused(7, "no")
            case "local": raise Local("x")
            case "crash": os.kill(os.getpid(), signal.SIGSEGV)
            case "hog": data = b"x" * (400 << 20); time.sleep(100)
            case "lock": return threading.Lock()
            case "nested": batchq.map(abs, [1])
        return kind
    kinds = ["a", "raise", "local", "b", "crash", "c", "hog", "lock", "nested", "d"]
    for one in batchq.map(work, kinds, processes=2, max_rss_hard="300M", return_exceptions=True):
        print(type(one).__name__ if isinstance(one, Exception) else one, end=" ")
    [late] = batchq.map(time.sleep, [100], timeout=0.1, processes=1, return_exceptions=True)
    print(late.reason)
    try:
        list(batchq.map(work, ["a", "raise"], processes=1))
    except Refused as error:
        print(error, error.code, error.__notes__[0], "in work" in str(error.__cause__))
        print(*error.__notes__[1:])
    """
    done = script(source)
    assert done.stdout.splitlines() == [
        "a Refused JobDead b JobDead c JobDead TypeError ConfigError d timed_out",
        "no (7) 7 batchq.map: item 1 (from 0) True",
        "To get the results of the other items too, pass return_exceptions=True.",
    ]
    assert " died " not in done.stderr


@both_kinds
def test_killed_map_resumes_and_refuses_a_changed_function(script):
    source = """
    FACTOR = 2
    def work(n):
        note(n)
        return n * FACTOR
    for count, result in enumerate(batchq.map(work, [0, *range(30)], processes=2, resume="run"), 1):
        print(result, end=" ")
        if count == int(sys.argv[1]):
            os.kill(os.getpid(), signal.SIGKILL)
    """
    script(source, "20", code=-signal.SIGKILL)
    before = len(script.program.notes())
    assert script(source, "0").stdout.split() == [str(2 * n) for n in (0, *range(30))]
    calls = [n for [n] in script.program.notes()]
    # Both equal items ended before the kill. An item that was still running may run again.
    assert calls.count(0) == 2
    assert not set(calls[before:]) & set(range(19))
    assert "before a change to FACTOR" in script(source.replace("= 2", "= 3"), "0", code=1).stderr


def test_failures_among_grouped_items_cost_only_their_items_and_nothing_runs_twice(script):
    source = """
    runs, lines = os.open("runs", os.O_WRONLY | os.O_APPEND | os.O_CREAT), open("lines", "w")
    def work(n):
        class Local(Exception): ...
        os.write(runs, b"%d " % n)
        if n in (3000, 3001):
            os.kill(os.getpid(), signal.SIGKILL)
        if n in (4000, 5000):
            raise (KeyError if n == 4000 else Local)(n)
        if n == 5500 and (child := os.fork()):
            os.waitpid(child, 0)
        print(n, file=lines)
        return n, (job := batchq.current_job()).id, job._ready.claim.id
    found = list(batchq.map(work, range(6000), processes=2, return_exceptions=True))
    failed = {n: one for n, one in enumerate(found) if isinstance(one, Exception)}
    print([(n, one.job.args[0] if isinstance(one, batchq.JobDead) else one) for n, one in failed.items()])
    print(all(n in failed or one[0] == n for n, one in enumerate(found)))
    print(sorted(map(int, open("runs").read().split())) == [*range(6000)])
    print(sorted(map(int, open("lines"))) == [n for n in range(6000) if n not in failed])
    print("grouped:", len({one[2] for one in found if type(one) is tuple}) < 5900)
    prefix = failed[3000].job.id.removesuffix("3000")
    print("own ids:", all(n in failed or one[1] == f"{prefix}{n}" for n, one in enumerate(found)))
    """
    assert script(source).stdout.splitlines() == [
        "[(3000, 3000), (3001, 3001), (4000, KeyError(4000)), (5000, 5000)]",
        "True",
        "True",
        "True",
        "grouped: True",
        "own ids: True",
    ]


@both_kinds
def test_items_behind_one_that_holds_the_gil_run_elsewhere(script):
    source = """
    import ctypes
    def work(n):
        if n == 2000:
            ctypes.PyDLL(None).sleep(1000)
        return n
    results = batchq.map(work, range(3000), processes=2, ordered=False)
    print({*range(3000)} - {*itertools.islice(results, 2999)})
    """
    assert script(source).stdout == "{2000}\n"


def test_items_run_while_the_input_blocks_and_a_kill_loses_none_that_has_finished(script):
    source = """
    def work(n):
        note(n)
        return n
    def items():
        yield from range(3)
        # The last item may be unsaved, but one worker has saved the others before it.
        while sys.argv[1] == "kill":
            if os.path.exists("notes.ndjson") and len(open("notes.ndjson").readlines()) == 3:
                os.kill(os.getpid(), signal.SIGKILL)
            time.sleep(0.01)
    print(*batchq.map(work, items(), processes=1, resume="run"))
    """
    script(source, "kill", code=-signal.SIGKILL)
    assert script(source, "finish").stdout == "0 1 2\n"
    assert [n for [n] in script.program.notes()] in ([0, 1, 2], [0, 1, 2, 2])


def test_input_that_holds_back_results_is_reported_once(script):
    source = """
    import logging
    from batchq.features.parallel import loop
    loop.BLOCKED_INPUT_S, warned = 0, threading.Event()
    logging.getLogger("batchq").addFilter(lambda record: warned.set() or True)
    def items():
        yield -1
        warned.wait()
        yield -2
    print(*batchq.map(abs, items(), processes=1))
    """
    done = script(source)
    assert (done.stdout, done.stderr.count("map_input_blocks")) == ("1 2\n", 1)


@pytest.mark.slow
def test_timeout_applies_to_each_item_of_a_group(script):
    source = """
    from batchq.system.scoreboard import Slot
    def work(n):
        called_ns = time.monotonic_ns()
        return called_ns, Slot.own.run().started_ns, Slot.own.run().timeout_ms
    found = list(batchq.map(work, range(500), processes=1, timeout=100))
    print(all(before[0] < now[1] < now[0] for before, now in itertools.pairwise(sorted(found))), found[-1][2])
    """
    assert script(source).stdout == "True 100000\n"


@pytest.mark.slow
def test_item_does_not_see_the_checkpoint_or_the_steps_of_another(script):
    source = """
    def work(n):
        if n % 100:
            return None
        job = batchq.current_job()
        if n == 1000:
            job.sleep("pause", 0.01)
        cursor = job.cursor
        job.checkpoint(n)
        return cursor
    found = list(batchq.map(work, range(2000), processes=1))
    print(len(found), {*found})
    """
    assert script(source).stdout == "2000 {None}\n"


def test_map_that_is_never_read_warns(caplog):
    batchq.map(abs, [1])
    assert [record.batchq["event"] for record in caplog.records] == ["map_unused"]


@both_kinds
def test_result_of_an_interrupted_function_is_not_saved(script):
    source = """
    def work(n):
        try:
            time.sleep(pause_s())
        except Exception:
            return "fallback"
        return "complete"
    pause_s = lambda: float(os.environ["PAUSE"])
    for os.environ["PAUSE"], timeout in (("100", 0.5), ("0", None)):
        [one] = batchq.map(work, [0], processes=1, timeout=timeout, resume="run", return_exceptions=True)
        print(getattr(one, "reason", one))
    """
    done = script(source)
    assert done.stdout.split() == ["timed_out", "complete"]
    assert "catches_timeout" not in done.stderr


def test_item_is_affected_neither_by_a_timeout_nor_by_changes_to_other_items(script):
    source = """
    from batchq.master.tasks.health import LimitWatch
    enforce, unanswered = LimitWatch._enforce_time, []
    LimitWatch._enforce_time = lambda self, child, *run: os.path.exists(str(child.pid)) and enforce(self, child, *run)
    def work(row):
        if not row:
            unanswered.append(1)
            open(str(os.getpid()), "w").close()
            time.sleep(1000)
        row[0] *= 100
        return row[0] + len(unanswered)
    first, *others = batchq.map(work, [[], *[[12]] * 200], processes=1, timeout=0.1, return_exceptions=True)
    print(first.reason, *set(others))
    """
    assert script(source).stdout.split() == ["timed_out", "1200"]


@both_kinds
def test_program_may_exit_with_an_open_map(script):
    source = """
    import atexit, psutil
    results = batchq.map(time.sleep, [0, 100], processes=1)
    atexit.register(lambda: print(psutil.Process().children()))
    next(results)
    """
    done = script(source)
    assert (done.stdout, done.stderr) == ("[]\n", "")


@both_kinds
def test_leaving_the_loop_stops_an_endless_map(script):
    source = """
    import psutil
    for result in batchq.map(lambda n: os.urandom(100_000), itertools.count(), processes=2):
        break
    print(psutil.Process().children(), os.listdir(os.environ["TMPDIR"]))
    try:
        for result in batchq.map(str, [1, lambda: 2], processes=1):
            print(result)
    except Exception as error:
        print(type(error).__name__, error.__notes__[-1:])
    """
    assert script(source).stdout.splitlines() == ["[] []", "1", "PicklingError ['str.map: item 1 (from 0)']"]


@pytest.mark.skipif(sys.platform != "linux", reason="GNU OpenMP is used on Linux")
def test_openmp_that_the_caller_has_used_does_not_hang_a_worker(script):
    require("sklearn")
    source = """
    import ctypes, glob, sklearn
    sys.modules["threadpoolctl"] = None
    bundled = glob.glob(f"{sklearn.__path__[0]}/../scikit_learn.libs/libgomp*")
    libraries = [ctypes.CDLL(path) for path in (*bundled, "libgomp.so.1")]
    def compute(_):
        for library in libraries:
            library.GOMP_parallel(ctypes.CDLL(None).getpid, None, 2, 0)
        return "done"
    print(compute(0), *batchq.map(compute, [0], processes=1), compute(0))
    """
    assert script(source).stdout == "done done done\n"


@both_kinds
def test_files_that_the_function_opens_are_flushed_if_the_loop_ends_early(script, tmp_path):
    source = """
    import functools
    output = functools.cache(lambda name: open("lines", "a"))
    dict(zip("ab", batchq.map(lambda text: print(text, file=output(text)), "ab", processes=1)))
    list(batchq.map(lambda n: print(1 // n, file=output("")), [1, 0], processes=1))
    """
    assert "ZeroDivisionError" in script(source, code=1).stderr
    assert sorted((tmp_path / "lines").read_text().split()) == ["1", "a", "b"]


@both_kinds
@pytest.mark.parametrize(
    ("folder", "size"),
    [
        ("resume", 20_000),
        *(pytest.param(*one, marks=pytest.mark.slow) for one in [("resume", 4000), ("temporary", 200 << 20)]),
    ],
)
def test_map_stops_if_it_cannot_write_its_own_files(script, tmp_path, folder, size):
    source = """
    import tempfile
    kind, folder, size = *sys.argv[1:3], int(sys.argv[3])
    resume, tempfile.tempdir = (folder, None) if kind == "resume" else (None, folder)
    try:
        for result in batchq.map(lambda n: bytes(size), range(999), processes=1, resume=resume, return_exceptions=True):
            assert len(result) == size
    except OSError as error:
        print(error)
    """
    with small(tmp_path / "disk", size_mib=1 if folder == "resume" else 128) as disk:
        output = script(source, folder, disk, str(size)).stdout
    assert f"batchq.map cannot write to this folder (No space left on device): '{disk}" in output


def test_mistakes_are_explained_at_the_call():
    with pytest.raises(TypeError, match=r"itertools\.repeat"):
        batchq.map(pow, [1], exp=2)
    with pytest.raises(TypeError, match="Pass processes"):
        batchq.map(abs, [1], n_jobs=2)
    with pytest.raises(TypeError, match="expected a function and then its items"):
        batchq.map([1], pow)
    with pytest.raises(batchq.ConfigError, match="timeout"):
        batchq.map(abs, [1], timeout="soon")
    assert "map" not in batchq.__all__


@both_kinds
def test_rows_of_itertuples_are_refused_with_advice_that_works(script):
    require("pandas")
    source = """
    import pandas, pickle
    frame = pandas.DataFrame({"price": [1, 2]})
    for resume in (None, "saved"):
        try:
            list(batchq.map(len, frame.itertuples(), processes=1, resume=resume))
        except pickle.PicklingError as error:
            print('to_dict("records")' in str(error.__notes__))
    print(*batchq.map(lambda row: 2 * row["price"], frame.to_dict("records"), processes=1))
    """
    assert script(source).stdout.splitlines() == ["True", "True", "2 4"]


@both_kinds
def test_write_to_a_copied_memmap_raises_in_any_item(script):
    require("numpy")
    source = """
    import numpy
    output = numpy.memmap("output.bin", mode="w+", shape=4)
    def fill(item):
        item["part"][0] = 7
        return int(item["part"].sum())
    parts = [output.copy(), output + 1, numpy.memmap("output.bin", mode="c"), output[2:]]
    *sums, error = batchq.map(fill, [{"part": part} for part in parts], processes=1, return_exceptions=True)
    print(sums, type(error).__name__, "open it inside the function" in error.__notes__[0])
    print(*batchq.map(len, [output, output[::2]], processes=1))
    """
    assert script(source).stdout.splitlines() == ["[7, 10, 7] ValueError True", "4 2"]


@pytest.mark.parametrize(("preload", "output"), [(True, "3 0"), (False, "0 3")])
def test_memmap_that_the_function_refers_to_is_written_or_refused(script, preload, output):
    require("numpy")
    source = f"""
    import numpy
    parts = numpy.split(numpy.memmap("output.bin", mode="w+", shape=3), 3)
    fill = lambda n: parts[n].fill(1)
    errors = list(batchq.map(fill, range(3), processes=1, preload={preload}, return_exceptions=True))
    print(sum(open("output.bin", "rb").read()), sum(isinstance(one, ValueError) for one in errors))
    """
    assert script(source).stdout.strip() == output


#: Each of two items waits for the other, so they run in different workers.
MEET = """
def meet(name):
    open(f"{name}-{os.getpid()}", "w").close()
    while sum(one.startswith(f"{name}-") for one in os.listdir()) < 2:
        time.sleep(0.01)
"""


@both_kinds
def test_no_two_workers_or_maps_draw_the_same_numbers(script):
    require("numpy")
    source = """
import random, numpy
seeded, legacy, codes = numpy.random.default_rng(42), numpy.random.RandomState(42), random.Random(42)
streams = {"unseeded": numpy.random.default_rng()}
legacy.normal()
def draw(name):
    meet(name)
    return seeded.spawn(1)[0].random(), seeded.random(), legacy.normal(), codes.random(), streams["unseeded"].random()
rows = [row for name in "ab" for row in batchq.map(draw, [name] * 2, processes=2)]
print([len(set(column)) for column in zip(*rows)])
"""
    assert script(MEET + source).stdout.strip() == "[4, 4, 4, 4, 4]"


def test_one_worker_draws_the_numbers_of_a_plain_loop(script):
    require("numpy")
    source = """
    import random, numpy
    rng, codes = numpy.random.default_rng(42), random.Random(42)
    draw = lambda _: (rng.random(), codes.random())
    print(list(batchq.map(draw, range(5), processes=1)) == list(map(draw, range(5))))
    """
    assert script(source).stdout.strip() == "True"


each_generator = pytest.mark.parametrize(
    "new",
    ["numpy.random.default_rng", "random.Random", pytest.param("numpy.random.RandomState", marks=pytest.mark.slow)],
)


@pytest.mark.slow_variants("numpy")
@each_generator
def test_seeded_generator_in_an_object_serves_only_one_worker(script, new):
    require("numpy")
    source = """
import numpy, random
agents = [{"rng": NEW(seed)} for seed in range(2)]
def draw(name, number):
    meet(name)
    return agents[number]["rng"].random()
for name, numbers in (("a", [0, 1]), ("b", [0, 0])):
    results = batchq.map(draw, [name] * 2, numbers, processes=2, return_exceptions=True)
    print(*sorted(type(one).__name__ for one in results))
"""
    done = script(MEET + source.replace("NEW", new))
    assert done.stdout.splitlines() == ["float float", "ConfigError float"]
    assert "fork_unsafe" not in done.stderr


def test_function_may_seed_an_objects_generator_for_each_item(script):
    source = """
import random
held = [random.Random(0)]
def draw(name, number, draws_first):
    meet(name)
    if draws_first:
        held[0].random()
    held[0].seed(number)
    return held[0].random() == random.Random(number).random()
for name, first in (("a", False), ("b", True)):
    results = batchq.map(draw, [name] * 2, [1, 2], [first] * 2, processes=2, return_exceptions=True)
    print(*sorted(str(one)[:7] for one in results), vars(held[0]))
"""
    lines = script(MEET + source).stdout.splitlines()
    assert lines == ["True True {'gauss_next': None}", "Several True {'gauss_next': None}"]


@both_kinds
def test_items_may_hold_one_generator_but_not_draw_from_it(script):
    require("numpy")
    source = """
    import numpy, random
    shared = [numpy.random.default_rng(1), numpy.random.RandomState(1), random.Random(1)]
    items = [(shared, own) for own in numpy.random.default_rng(2).spawn(8)]
    uses = [lambda item: item[1].random(), lambda item: item[0][0].spawn(1)[0].random()]
    uses += [lambda item, n=n: item[0][n].random() for n in range(3)]
    results = batchq.map(lambda n, item: uses[n](item), [0, 0, 1, 2, 3, 4, 0], items, return_exceptions=True)
    print(*("refused" if "rng.spawn" in str(one) else type(one).__name__ for one in results))
    """
    assert script(source).stdout.split() == ["float", "float", *["refused"] * 4, "float"]


def test_resumed_map_repeats_no_draw_of_its_earlier_runs(script):
    source = """
    import random
    rng, held, own = random.Random(1), [random.Random(2)], [random.Random(n) for n in range(3, 7)]
    def trial(number, uses_held):
        return (held[0] if uses_held else rng).random(), own[number].random()
    uses = [True, False, False, True]
    results = list(batchq.map(trial, range(COUNT), uses, processes=1, resume="run", return_exceptions=True))
    print(len({one[0] for one in results[:3]}), *(type(one).__name__ for one in results[3:]))
    """
    assert [script(source.replace("COUNT", count)).stdout.strip() for count in "24"] == ["2", "3 ConfigError"]


def test_error_names_the_connection_that_the_workers_have_closed(script):
    source = """
    import socket
    server = socket.create_server(("127.0.0.1", 0))
    link = socket.create_connection(server.getsockname())
    for error in batchq.map(lambda n: link.sendall(b"x" * (1 // n)), [0, 1], processes=1, return_exceptions=True):
        print(f"connection to 127.0.0.1:{server.getsockname()[1]}, which is closed" in "".join(error.__notes__))
    """
    assert script(source).stdout.split() == ["False", "True"]


def test_resume_computes_an_item_again_after_its_file_has_changed(script, tmp_path):
    source = """
    def total(name):
        print("computing", name)
        return sum(map(int, open(name)))
    print(*batchq.map(total, ["a.txt", "b.txt"], processes=1, resume="run"))
    """
    (tmp_path / "a.txt").write_text("1\n2\n")
    (tmp_path / "b.txt").write_text("3\n4\n")
    script(source)
    (tmp_path / "b.txt").write_text("3\n40\n")
    assert script(source).stdout.splitlines() == ["computing b.txt", "3 43"]
