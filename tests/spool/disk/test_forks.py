"""The spool across forks, including raw forks that skip Python's fork hooks, as uWSGI's do."""

import os
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.formats.states import ResultCode
from batchq.errors import StoreError
from batchq.spool import SpoolStore
from batchq.spool.disk import fs
from tests.support.spools import LEASE_MS, Q, a_job, check_counters, fork, run, wait
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s"


@pytest.fixture
def store(path: Path) -> Iterator[SpoolStore]:
    opened = SpoolStore(path)
    yield opened
    opened.close()


@pytest.mark.process
def test_parent_and_children_can_use_a_store_that_was_open_at_the_fork(store: SpoolStore, path: Path) -> None:
    store.enqueue(Q, [a_job("before")])

    def produce(name: str) -> None:
        for i in range(200):
            assert store.enqueue(Q, [a_job(f"{name}-{i}")]).codes == [ResultCode.OK]

    children = [fork(lambda n=n: produce(f"child{n}")) for n in range(3)]
    produce("parent")
    assert [wait(child) for child in children] == [0, 0, 0]
    assert store.stats(Q).counts["pending"] == 801
    check_counters(path)


@pytest.mark.process
def test_child_forked_inside_a_transaction_is_refused(
    store: SpoolStore, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """SQLite in the child would assume that it holds the parent's locks."""
    children = []

    def child() -> None:
        with pytest.raises(StoreError, match="inherited the open database"):
            store.enqueue(Q, [a_job("child")])
        with pytest.raises(StoreError, match="do not fork inside a store call"):
            SpoolStore(path)

    def passed(point: str) -> None:
        if point == "T3" and not children:
            children.append(fork(child))
            assert wait(children[0]) == 0

    monkeypatch.setattr(fs, "passed", passed)
    assert store.enqueue(Q, [a_job("parent")]).codes == [ResultCode.OK]
    assert children
    other = SpoolStore(path)
    assert other.enqueue(Q, [a_job("other")]).codes == [ResultCode.OK]
    other.close()
    assert store.stats(Q).counts["pending"] == 2
    check_counters(path)


@pytest.mark.process
def test_fork_waits_for_the_transaction_of_another_thread(store: SpoolStore, path: Path) -> None:
    stop = threading.Event()
    counts = [0, 0]

    def produce(n: int) -> None:
        while not stop.is_set():
            store.enqueue(Q, [a_job()])
            counts[n] += 1

    threads = [threading.Thread(target=produce, args=(n,)) for n in range(2)]
    for thread in threads:
        thread.start()
    try:
        for n in range(10):
            assert wait(fork(lambda n=n: store.enqueue(Q, [a_job(f"child{n}")]))) == 0
    finally:
        stop.set()
        for thread in threads:
            thread.join(DEADLINE_S)
    assert store.stats(Q).counts["pending"] == sum(counts) + 10
    check_counters(path)


@pytest.mark.process
def test_before_fork_closes_the_database_and_lock_files(store: SpoolStore, path: Path) -> None:
    store.enqueue(Q, [a_job("a")])
    store.before_fork()

    def child() -> None:
        open_files = [os.readlink(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd") if _is_link(fd)]
        assert not [name for name in open_files if "queue.db" in name or name.endswith("gate")]
        assert store.register(Q, "w1", LEASE_MS) is ResultCode.OK
        assert len(store.claim(Q, "w1", 1, 0).claims) == 1

    if not os.path.isdir("/proc/self/fd"):
        pytest.skip("no /proc here")
    assert wait(fork(child)) == 0
    assert store.stats(Q).counts["active"] == 1
    check_counters(path)


def _is_link(fd: str) -> bool:
    return os.path.islink(f"/proc/self/fd/{fd}")


@pytest.mark.process
def test_child_that_exits_normally_does_not_close_the_parent_database(path: Path) -> None:
    code = """
    import os, sys
    from batchq.spool import SpoolStore
    from batchq.job import NewJob
    store = SpoolStore(sys.argv[1])
    store.enqueue("mail", [NewJob("a", b'{"job":"x"}')])
    for _ in range(3):
        pid = os.fork()
        if not pid:
            if _ == 1:
                store.enqueue("mail", [NewJob("c", b'{"job":"x"}')])
            sys.exit(0)
        assert os.waitpid(pid, 0)[1] == 0
    store.enqueue("mail", [NewJob("b", b'{"job":"x"}')])
    assert store.stats("mail").counts["pending"] == 3
    """
    done = run(code, str(path))
    assert done.returncode == 0, done.stderr
    check_counters(path)


@pytest.mark.process
def test_process_that_exits_without_closing_leaves_no_wal(path: Path) -> None:
    code = """
    import sys
    from batchq.spool import SpoolStore
    from batchq.job import NewJob
    store = SpoolStore(sys.argv[1])
    store.enqueue("mail", [NewJob("a", b'{"job":"x"}')])
    """
    assert run(code, str(path)).returncode == 0
    assert not (path / "queue.db-wal").exists()
    check_counters(path)


RAW_FORK_PRELUDE = """
import ctypes, fcntl, os, signal, sys, threading
from batchq.errors import StoreError
from batchq.job import NewJob, pack_row
from batchq.spool import SpoolStore, drop
from tests.support.spools import ingest
from tests.support.waiting import DEADLINE_S

def in_child(work):
    if ctypes.PyDLL(None).fork() == 0:
        signal.alarm(int(DEADLINE_S))
        try:
            work()
        except StoreError as error:
            print(error, flush=True)
        os._exit(0)

def job(id):
    return NewJob(id, pack_row("send"))

path = sys.argv[1]
store = SpoolStore(path)
store.enqueue("q", [job("parent")])
"""


def raw_fork_output(code, tmp_path):
    done = run(RAW_FORK_PRELUDE + textwrap.dedent(code), str(tmp_path / "s"))
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.process
def test_raw_fork_child_cannot_use_the_inherited_database(tmp_path):
    code = """
    for work in (lambda: store.enqueue("q", [job("child")]), lambda: SpoolStore(path)):
        in_child(work)
        os.wait()
    """
    assert raw_fork_output(code, tmp_path).count("uWSGI, use --lazy-apps or --py-call-uwsgi-fork-hooks") == 2


@pytest.mark.process
def test_idle_raw_fork_child_does_not_keep_the_write_lock(tmp_path):
    code = """
    read, write = os.pipe()
    in_child(lambda: (os.close(write), os.read(read, 1)))
    store.close()
    fcntl.flock(os.open(path + "/gate", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
    print("free")
    """
    assert raw_fork_output(code, tmp_path) == "free\n"


@pytest.mark.process
def test_raw_fork_children_use_a_closed_store_whose_lock_another_thread_held(tmp_path):
    code = """
    store.close()
    thread = threading.Thread(target=store._database.lock.acquire)
    thread.start()
    thread.join()
    for n in range(3):
        in_child(lambda: (store.enqueue("q", [job(f"e{n}")]), drop(path, [("q", job(f"d{n}"))])))
    for n in range(3):
        os.wait()
    other = SpoolStore(path)
    ingest(other)
    print(other.stats("q").counts["pending"], flush=True)
    os._exit(0)
    """
    assert raw_fork_output(code, tmp_path) == "7\n"


@pytest.mark.process
def test_dropping_a_store_removes_its_fork_hooks_silently(tmp_path):
    assert raw_fork_output("del store; import gc; gc.collect(); print('done')", tmp_path) == "done\n"
