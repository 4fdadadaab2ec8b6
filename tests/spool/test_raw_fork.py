"""Forks that skip Python's fork hooks, as uWSGI's do."""

import textwrap

from tests.support.spools import run

PRELUDE = """
import ctypes, fcntl, os, signal, sys, threading
from batchq.errors import StoreError
from batchq.job import NewJob, pack_row
from batchq.spool import SpoolStore, drop
from tests.support.spools import ingest

def in_child(work):
    if ctypes.PyDLL(None).fork() == 0:
        signal.alarm(20)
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


def output(code, tmp_path):
    done = run(PRELUDE + textwrap.dedent(code), str(tmp_path / "s"))
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_inherited_database_is_refused_through_old_and_new_handles(tmp_path):
    code = """
    for work in (lambda: store.enqueue("q", [job("child")]), lambda: SpoolStore(path)):
        in_child(work)
        os.wait()
    """
    assert output(code, tmp_path).count("uWSGI, use --lazy-apps or --py-call-uwsgi-fork-hooks") == 2


def test_idle_child_does_not_keep_the_write_lock(tmp_path):
    code = """
    read, write = os.pipe()
    in_child(lambda: (os.close(write), os.read(read, 1)))
    store.close()
    fcntl.flock(os.open(path + "/gate", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB)
    print("free")
    """
    assert output(code, tmp_path) == "free\n"


def test_children_use_a_closed_store_whose_lock_another_thread_held(tmp_path):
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
    assert output(code, tmp_path) == "7\n"


def test_dropping_a_store_removes_its_fork_hooks_silently(tmp_path):
    assert output("del store; import gc; gc.collect(); print('done')", tmp_path) == "done\n"
