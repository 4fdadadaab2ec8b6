"""The queues and Manager proxies that workers inherit. These tests notice a change of multiprocessing's internals."""

import subprocess
import sys
import textwrap

import pytest

from tests.support.pools import on_spool
from tests.support.rig import kill
from tests.support.snippets import override
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.process

FULL_FLUSH = override("batchq.integrations.multiprocessing", SEND_S=3600, WRITE_S=3600)
IMPORTS = "import atexit, contextlib, logging.handlers, multiprocessing, os, threading, time\nimport batchq\n"


def run(source):
    command = [sys.executable, "-c", IMPORTS + FULL_FLUSH + textwrap.dedent(source)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    return done


def test_messages_of_a_map_arrive_once_on_a_queue_that_the_program_has_used():
    done = run("""
    queue = multiprocessing.JoinableQueue()
    queue.put(0)
    list(batchq.map(lambda number: queue.put(number), range(1, 24), processes=2))
    queue.put(None)
    print(sorted(iter(queue.get, None)))
    """)
    assert done.stdout == f"{list(range(24))}\n"
    assert "fork_unsafe" not in done.stderr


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


#: A message is larger than the pipe, so its writer holds the lock nearly all the time.
SLOW_READER = """
    has_read, message = multiprocessing.Event(), bytes(200_000)

    def read():
        for received in iter(queue.get, None):
            if received == message:
                has_read.set()
            time.sleep(0.01)
        print("the reader has finished")

    threading.Thread(target=read).start()
"""


@pytest.mark.parametrize(
    ("queue", "ending"),
    [
        ("Queue()", "1 / 0"),
        ("SimpleQueue()", "1 / 0"),
        pytest.param("Queue(); queue.put(1)", "1 / 0", marks=pytest.mark.slow),
        pytest.param("Queue(); queue.put(1)", "None", marks=pytest.mark.slow),
    ],
)
def test_map_that_ends_early_leaves_the_queue_usable(queue, ending):
    done = run(f"""
    queue = multiprocessing.{queue}
    {SLOW_READER}
    def scan(page):
        while page == 2:
            queue.put(message)
            time.sleep(0.0001)
        has_read.wait()
        return {ending}

    with contextlib.suppress(ZeroDivisionError):
        for _ in batchq.map(scan, [1, 2], processes=2):
            break
    queue.put(None)
    """)
    assert done.stdout == "the reader has finished\n"


def test_worker_that_cannot_send_everything_in_time_leaves_the_queue_usable():
    done = run(f"""
    import batchq.integrations.multiprocessing
    batchq.integrations.multiprocessing.SEND_S = 0
    queue = multiprocessing.Queue()
    {SLOW_READER}
    def scan(page):
        for _ in range(30_000):
            queue.put(message)
        has_read.wait()

    list(batchq.map(scan, [1], processes=1))
    queue.put(None)
    """)
    assert done.stdout == "the reader has finished\n"
    assert "step=multiprocessing" in done.stderr


@pytest.mark.parametrize(
    ("queue", "ending", "timeout"),
    [
        ("Queue", "os._exit(9)", None),
        pytest.param("Queue", "sum(range(10**12))", 0.2, marks=pytest.mark.slow),
        pytest.param("SimpleQueue", "os._exit(9)", None, marks=pytest.mark.slow),
    ],
)
def test_worker_that_dies_with_the_lock_leaves_the_queue_usable(queue, ending, timeout):
    """A feeder needs the GIL to release the lock, so it can hold it throughout a C call."""
    done = run(f"""
    import batchq.integrations.multiprocessing
    vars(batchq.integrations.multiprocessing).update(WRITE_S=0, UNLOCK_S=0)
    queue = multiprocessing.{queue}()

    def scan(page):
        queue._wlock.acquire()
        {ending}

    [error] = batchq.map(scan, [1], processes=1, timeout={timeout}, return_exceptions=True)
    assert isinstance(error, Exception)
    print(queue._wlock.acquire(block=False))
    """)
    assert done.stdout == "True\n"


def test_lock_stays_with_a_process_of_the_program():
    done = run("""
    queue, has_lock = multiprocessing.Queue(), multiprocessing.Event()

    def hold():
        queue._wlock.acquire()
        has_lock.set()
        time.sleep(3600)

    multiprocessing.get_context("fork").Process(target=hold, daemon=True).start()
    has_lock.wait()
    list(batchq.map(os._exit, [9], processes=1, return_exceptions=True))
    print(queue._wlock.acquire(block=False))
    """)
    assert done.stdout == "False\n"


def test_program_keeps_the_exit_code_of_its_forkserver_child():
    """That code can be read only once, from a pipe that the map's master inherits."""
    done = run("""
    import multiprocessing.connection
    context = multiprocessing.get_context("forkserver")
    queue, child = context.Queue(), context.Process(target=int)
    child.start()
    multiprocessing.connection.wait([child.sentinel])
    list(batchq.map(os._exit, [9], processes=1, return_exceptions=True))
    child.join()
    print(child.exitcode)
    """)
    assert done.stdout == "0\n"


def test_heap_is_searched_only_if_a_queue_can_exist():
    done = run("""
    import multiprocessing.queues
    from batchq.integrations import multiprocessing as integration

    search = integration.instances_of
    integration.instances_of = lambda kind: print("searching") or search(kind)
    lock = multiprocessing.RLock()
    print(integration.find_queues())
    queue = multiprocessing.SimpleQueue()
    print(integration.find_queues() == [queue])
    """)
    assert done.stdout == "[]\nsearching\nTrue\n"


def test_local_pool_warns_of_a_used_queue_and_its_jobs_use_proxies_and_a_lock_that_the_program_holds():
    done = run("""
    app, manager = batchq.App(), multiprocessing.Manager()
    pages, queue, lock = manager.dict(first=1), manager.Queue(), multiprocessing.RLock()
    queue.put(pages["first"])
    (used := multiprocessing.Queue()).put(1)

    @app.job(result=True, max_attempts=1)
    def scan():
        with lock:
            pages["second"] = 2
        queue.put([name for name in pages])

    with lock, app.pool(2, isolated=True):
        scan.enqueue().result()
        print(queue.get(), queue.get(), pages["second"])
    """)
    assert done.stdout == "1 ['first', 'second'] 2\n"
    assert done.stderr.count("Manager().Queue()") == 1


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
    note("S")

@app.job(max_attempts=1)
def chatter():
    note("S")
    while not os.path.exists("release"):
        logger.warning("x" * 20_000)
        time.sleep(0.005)
"""


@on_spool
@pytest.mark.parametrize("preloads", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_pool_with_a_listener_outlasts_a_killed_worker_and_warns_if_it_loses_records(rig, preloads):
    rig.app(IMPORTS + LOGS_THROUGH_A_QUEUE)
    pool, records = rig.start("--preload" if preloads else "--no-preload"), rig.folder / "records"
    kill(rig.until_started(rig.enqueue("chatter")))
    rig.until_started(rig.enqueue("write", "last"))
    if not preloads:
        rig.until(lambda: "last" in records.read_text(), "the record is written")
    rig.release()
    assert pool.stop() == 0
    assert ("was used before the fork" in pool.log()) == preloads
