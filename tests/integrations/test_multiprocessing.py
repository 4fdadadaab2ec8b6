"""The queues and Manager proxies that workers inherit. These tests notice a change of multiprocessing's internals."""

import os
import signal
import subprocess
import sys
import textwrap

import pytest

from batchq.system.message_pipe import MessagePipe
from tests.support.pools import on_spool
from tests.support.rig import kill
from tests.support.snippets import override
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.process

FULL_FLUSH = override("batchq.master.exiting", QUEUES_S=3600)
IMPORTS = "import atexit, logging.handlers, multiprocessing, os, threading, time\nimport batchq\n"


def run(source):
    command = [sys.executable, "-c", IMPORTS + FULL_FLUSH + textwrap.dedent(source)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done


def test_messages_arrive_once_and_before_those_that_the_program_puts_afterwards():
    done = run("""
    queue = multiprocessing.JoinableQueue(25)
    for number in range(4):
        queue.put((number, bytes(100_000)))
    list(batchq.map(lambda number: queue.put((number, bytes(100_000))), range(4, 24), processes=2))
    queue.put_nowait(None)
    assert queue.full()
    print(sorted(number for number, data in iter(queue.get, None) if data == bytes(100_000)))
    for _ in range(25):
        queue.task_done()
    queue.join()
    """)
    assert done.stdout == f"{list(range(24))}\n"


def test_exiting_worker_waits_for_the_reader_of_a_queue_that_the_program_has_not_used():
    done = run("""
    queue, is_exiting = multiprocessing.Queue(), multiprocessing.Event()

    def read():
        is_exiting.wait()
        print(len(list(iter(queue.get, None))))

    def scan(page):
        atexit.register(is_exiting.set)
        for _ in range(3000):
            queue.put(bytes(5000))

    (reader := threading.Thread(target=read)).start()
    list(batchq.map(scan, [1], processes=1))
    queue.put(None)
    reader.join()
    """)
    assert done.stdout == "3000\n"


@pytest.mark.parametrize(
    ("ending", "timeout"),
    [
        ("os.kill(os.getpid(), 9)", None),
        pytest.param("1 / 0", None, marks=pytest.mark.slow),
        pytest.param("time.sleep(3600)", 1, marks=pytest.mark.slow),
    ],
)
def test_worker_that_ends_while_it_sends_leaves_the_queue_usable(ending, timeout):
    done = run(f"""
    queue = multiprocessing.Queue()
    queue.put("first")
    queue.get()

    def scan(page):
        for _ in range(50):
            queue.put(bytes(200_000))
        while queue.empty():
            time.sleep(0.001)
        {ending}

    try:
        list(batchq.map(scan, [1], processes=1, timeout={timeout}))
    except (batchq.JobDead, ZeroDivisionError):
        queue.put("last")
        queue.put(None)
    print([message for message in iter(queue.get, None) if message != bytes(200_000)])
    """)
    assert done.stdout == "['last']\n"


def test_messages_that_nobody_reads_do_not_keep_the_program_from_exiting():
    done = run("""
    import batchq.integrations.multiprocessing
    batchq.integrations.multiprocessing.UNREAD_S = 0.01
    queue = multiprocessing.Queue()
    queue.put("first")
    list(batchq.map(lambda size: queue.put(bytes(size)), [2_000_000], processes=1))
    queue.put("last")
    queue.close()
    queue.join_thread()
    """)
    assert "nothing reads one of its multiprocessing queues" in done.stderr


def test_jobs_of_a_local_pool_use_proxies_queues_and_a_lock_that_the_program_holds():
    done = run("""
    app, manager = batchq.App(), multiprocessing.Manager()
    pages, queue, lock = manager.dict(first=1), multiprocessing.Queue(), multiprocessing.RLock()
    queue.put(pages["first"])

    @app.job(result=True, max_attempts=1)
    def scan():
        with lock:
            pages["second"] = 2
        queue.put(threading.Lock())
        queue.put([name for name in pages])

    with lock, app.pool(1, isolated=True):
        scan.enqueue().result()
        print(queue.get(), queue.get(), pages["second"])
    """)
    assert done.stdout == "1 ['first', 'second'] 2\n"
    assert "cannot pickle" in done.stderr


@pytest.mark.parametrize(
    "name", ["multiprocessing.util._afterfork_registry", pytest.param("queue._thread", marks=pytest.mark.slow)]
)
def test_map_works_without_the_private_attributes(name):
    done = run(f"queue = multiprocessing.Queue()\ndel {name}\nprint(*batchq.map(abs, [-1], processes=1))")
    assert done.stdout == "1\n"


LOGS_THROUGH_A_QUEUE = """
queue = multiprocessing.Queue()
listener = logging.handlers.QueueListener(queue, logging.FileHandler("records"))
listener.start()
atexit.register(listener.stop)
logger = logging.getLogger("shop")
logger.propagate = False
logger.addHandler(logging.handlers.QueueHandler(queue))
logger.warning("imported")

@app.job
def write(text):
    logger.warning(text)

@app.job(max_attempts=1)
def chatter():
    note("S")
    while not os.path.exists("release"):
        logger.warning("x" * 20_000)
        time.sleep(0.005)
"""


@on_spool
def test_listener_in_the_master_outlasts_killed_and_replaced_workers_and_a_reload(rig):
    rig.app(IMPORTS + FULL_FLUSH + LOGS_THROUGH_A_QUEUE)
    pool, records = rig.start("--max-jobs", "2"), rig.folder / "records"

    def write(*texts):
        rig.enqueue_many("write", [(text,) for text in texts])
        rig.until(lambda: set(texts) <= set(records.read_text().split()), "the records are written")

    kill(rig.until_started(rig.enqueue("chatter")))
    write("a", "b", "c")
    rig.until_started(rig.enqueue("chatter"))
    pool.send(signal.SIGHUP)
    rig.until(lambda: "remaining messages are lost" in pool.log(), "the old worker reports its loss")
    rig.release()
    rig.until(lambda: pool.lines("reloaded"), "the reload is complete")
    write("d")
    assert pool.stop() == 0
    assert [text for text in records.read_text().split() if len(text) == 1] == ["a", "b", "c", "d"]


def test_incomplete_message_does_not_damage_the_next(monkeypatch):
    pipe, parts = MessagePipe(), []
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda *arguments: parts.append(arguments))
        pipe.send(1, b"a" * 5000)
    os.write(*parts[0])
    assert not list(pipe.receive())
    pipe.send(1, b"b" * 5000)
    assert list(pipe.receive()) == [(1, b"b" * 5000)]
    os.close(pipe.read_fd)
    os.close(parts[0][0])
