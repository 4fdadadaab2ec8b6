"""Files that a program has open while it forks workers."""

import textwrap

import pytest

from batchq.system import threads
from tests.support.program import Program

pytestmark = pytest.mark.process

IMPORTS = "import batchq, gzip, os, signal, tempfile\napp = batchq.App()\n"


@pytest.fixture
def script(tmp_path):
    return lambda source: Program(tmp_path, {"script.py": IMPORTS + textwrap.dedent(source)}).run("script.py")


def test_workers_and_the_program_do_not_move_each_others_position(script):
    done = script("""
    with open("data", "w") as file:
        file.writelines(f"{n:07}\\n" for n in range(50_000))
    lines = open("data")
    next(lines)

    def read_the_rest(n):
        return [int(line) for line in lines] in ([], list(range(1, 50_000)))

    print(all(batchq.map(read_the_rest, range(20), processes=2)), read_the_rest(0), lines.tell())
    """)
    assert (done.stdout, done.stderr) == ("True True 400000\n", "")


def test_lines_of_finished_jobs_are_whole_and_survive_a_killed_worker(script, tmp_path):
    done = script("""
    text, binary = open("text", "w"), open("binary", "ab")
    unused = gzip.open("unused.gz", "wt"), tempfile.TemporaryFile()

    def write(line):
        print(line, file=text)
        binary.write(line.encode())
        binary.write(b"\\n")

    # With prefetching, a kill can also repeat a job that has finished but is not acknowledged yet.
    @app.job(max_attempts=1, batch_claim=False)
    def work(n):
        for line in range(3000):
            write(f"{n}.{line}")
        if n % 5 == 4:
            os.kill(os.getpid(), signal.SIGKILL)

    write("first")
    with app.pool(2, isolated=True):
        list(work.map(range(10), return_exceptions=True))
    write("last")
    text.close()
    binary.close()
    """)
    assert "fork_unsafe" not in done.stderr
    for name in ("text", "binary"):
        first, *lines, last = (tmp_path / name).read_text().splitlines()
        assert (first, last) == ("first", "last")
        assert sorted(lines) == sorted(f"{n}.{line}" for n in range(10) if n % 5 != 4 for line in range(3000))


def test_files_that_cannot_be_shared_are_named_when_a_worker_uses_them(script, tmp_path):
    done = script("""
    import csv, logging.handlers

    # This handler seeks, but only appends.
    logger = logging.getLogger("own")
    logger.propagate = False
    logger.addHandler(logging.handlers.RotatingFileHandler("log", maxBytes=10**6))
    both, moved, packed = open("both", "w+b"), open("moved", "wb"), gzip.open("packed.gz", "wt")
    # This keeps the file's `write` method.
    rows = csv.writer(packed)
    packed.write("from ")

    def use(n):
        both.read(1)
        moved.seek(n)
        rows.writerow([n])
        logger.warning("line")

    list(batchq.map(use, range(5), processes=1))
    packed.write("the program")
    packed.close()
    print(gzip.open("packed.gz", "rt").read())
    """)
    both, moved, packed = sorted(line.partition(" fork_unsafe ")[2] for line in done.stderr.splitlines())
    assert both.startswith(f'file={tmp_path}/both why="Workers share one position')
    assert moved.startswith(f'file={tmp_path}/moved why="Workers share one position')
    assert packed.startswith(f'file={tmp_path}/packed.gz why="What workers write')
    assert done.stdout == "from the program\n"


def test_full_disk_fails_only_the_jobs_that_write_until_there_is_space(script, tmp_path):
    done = script("""
    import resource

    # The limit on a file's size must leave room for the spool.
    START = 20 << 20
    output = open("output", "w")
    output.seek(START)

    def work(space, line):
        resource.setrlimit(resource.RLIMIT_FSIZE, (START + space, resource.RLIM_INFINITY))
        if line:
            print(line, file=output)

    spaces, lines = [3, 3, 3, 100, 100], ["first", "second", "", "third", "fourth"]
    print(*(type(one).__name__ for one in batchq.map(work, spaces, lines, processes=1, return_exceptions=True)))
    """)
    assert done.stdout.split() == ["NoneType", "OSError", "NoneType", "NoneType", "NoneType"]
    assert (tmp_path / "output").read_text().lstrip("\0").split() == ["first", "third", "fourth"]
    [warning] = done.stderr.splitlines()
    assert f"{tmp_path}/output" in warning


def test_heap_is_searched_only_if_a_file_is_open_for_writing(script):
    done = script("""
    import sys

    searches = []
    sys.addaudithook(lambda event, args: event == "gc.get_objects" and searches.append(event))
    # Only the search for files is counted.
    from batchq.system import inherited_generators
    inherited_generators.instances_of = lambda *classes: []
    for mode in ("r", "a"):
        with open("script.py", mode):
            list(batchq.map(abs, [1], processes=1))
        print(len(searches))
    """)
    assert done.stdout.split() == ["0", "1"]


def test_thread_without_a_name_is_not_named_after_the_program(monkeypatch):
    monkeypatch.setattr(threads, "_name_of", lambda task: "renamed")
    monkeypatch.setattr("sys.argv", ["/opt/venv/bin/batchq", "start"])
    assert threads.describe_native(["batchq"]) == "1 native thread"
    assert threads.describe_native(["renamed", "polars-0"]) == "2 native threads (polars-0)"


def test_search_for_files_keeps_no_reference_to_a_tuple_that_is_being_built(script):
    """Python refuses to resize such a tuple, in this thread or in another."""
    script("""
    import gc, sys, threading
    from batchq.system.inherited_files import find_outputs

    def search():
        for generation in (0, 1, 2) * 10:
            gc.collect(generation)
            assert tuple(find_outputs() for _ in "a") == (None,)

    output = open("output", "w")
    sys.setswitchinterval(1e-5)
    search()
    thread = threading.Thread(target=search)
    thread.start()
    while thread.is_alive():
        tuple(n for n in range(100))
    """)
