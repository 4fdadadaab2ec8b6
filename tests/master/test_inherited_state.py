"""The connections, threads and generators that an app's import leaves for its workers."""

import http.server
import re
import socket
import sys
import threading
from types import SimpleNamespace

import pytest

from batchq.master import inherited_sockets
from tests.support.dependencies import require
from tests.support.rig import opened
from tests.support.servers import free_port
from tests.support.snippets import override

pytestmark = [pytest.mark.process, pytest.mark.cold]

RECORD = """
def record(text):
    with open("records", "a") as file:
        file.write(f"{text}\\n")
"""


@pytest.fixture
def rig(tmp_path, prefix):
    with opened(tmp_path, "spool", f"spool:{tmp_path / 'spool'}", prefix) as made:
        yield made


def records(rig):
    return (rig.folder / "records").read_text().splitlines()


def refusal(rig, **env):
    pool = rig.start(ready=False, **env)
    assert pool.wait() == 2
    assert all(remedy in pool.log() for remedy in ("on first use", "--no-preload", "pass --preload"))
    return pool.log()


DATABASE = """
import psycopg
connection = psycopg.connect(autocommit=True)

@app.job(max_attempts=1)
def query():
    record(connection.execute("select pg_backend_pid()").fetchone()[0])
"""


def test_workers_never_use_a_connection_from_the_import(rig, postgres):
    require("psycopg")
    rig.app(RECORD + DATABASE)
    rig.enqueue_many("query", [()] * 2)
    assert re.search(r"leaves a connection to \S+ of psycopg", refusal(rig, **postgres.env))
    rig.run_burst("--preload", **postgres.env)
    assert rig.stats().totals["dead"] == 2
    rig.enqueue_many("query", [()] * 2)
    rig.run_burst("--no-preload", "--max-jobs", "1", **postgres.env)
    assert len(set(records(rig))) == 2


RECONNECTS = """
import psycopg
connections = []

def connect():
    connections.append(psycopg.connect(autocommit=True))

connect()
os.register_at_fork(after_in_child=connect)

@app.job(max_attempts=1)
def query():
    record(connections[-1].execute("select pg_backend_pid()").fetchone()[0])
"""

SESSION = """
import logging.handlers, queue, sqlalchemy.orm
logging.handlers.QueueListener(queue.Queue(), logging.StreamHandler()).start()
session = sqlalchemy.orm.Session(sqlalchemy.create_engine("postgresql+psycopg://"))

@app.job(max_attempts=1)
def query():
    record(session.scalar(sqlalchemy.text("select pg_backend_pid()")))

query()
"""


def test_worker_keeps_the_connection_that_a_fork_hook_has_opened(rig, postgres):
    rig.app(RECORD + RECONNECTS)
    rig.enqueue_many("query", [()] * 2)
    rig.run_burst("--preload", "--max-jobs", "1", **postgres.env)
    assert rig.stats().totals["completed"] == len(set(records(rig))) == 2


def test_open_session_beside_a_queue_listener_needs_no_choice(rig, postgres):
    require("sqlalchemy")
    rig.app(RECORD + SESSION)
    rig.enqueue_many("query", [()] * 2)
    rig.run_burst("--max-jobs", "1", **postgres.env)
    assert len(set(records(rig))) == 3


@pytest.mark.slow
def test_debugger_needs_no_choice(rig):
    require("debugpy")
    rig.app("@app.job\ndef work(): pass")
    rig.enqueue_many("work", [()])
    rig.start_command = ["-m", "debugpy", "--listen", f"127.0.0.1:{free_port()}", *rig.start_command]
    rig.run_burst()
    assert rig.stats().totals["completed"] == 1


def test_thread_is_refused_until_the_user_chooses(rig):
    rig.app("from concurrent.futures import ThreadPoolExecutor\nexecutor = ThreadPoolExecutor()\nexecutor.submit(int)")
    assert "leaves the thread ThreadPoolExecutor-0_0" in refusal(rig)
    assert not rig.run_burst(BATCHQ_PRELOAD="true").lines("fork_unsafe")


CLIENT = """
import socket, threading
class Client(threading.Thread):
    def __init__(self):
        super().__init__(daemon=True)
        self.server = socket.create_server(("127.0.0.1", 0))
        self.link = socket.create_connection(self.server.getsockname())
    def run(self):
        threading.Event().wait()
client = Client()
client.start()
"""


def test_refusal_names_the_package_of_each_thread_and_connection(rig):
    (rig.folder / "analytics.py").write_text(CLIENT)
    rig.app("import analytics")
    assert re.search(r"a connection to \S+ of analytics, the thread Thread-\d of analytics", refusal(rig))


def test_connection_to_the_agent_of_ddtrace_is_no_obstacle(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as agent, socket.create_connection(agent.getsockname()):
        peer = f"127.0.0.1:{agent.getsockname()[1]}"
        assert peer in inherited_sockets.unusable_peers()
        tracer = SimpleNamespace(agent_trace_url=f"http://localhost:{agent.getsockname()[1]}")
        monkeypatch.setitem(sys.modules, "ddtrace", SimpleNamespace(tracer=tracer))
        assert peer not in inherited_sockets.unusable_peers()


class Port(http.server.BaseHTTPRequestHandler):
    """Answers with the client's port, and keeps the connection."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "5")
        self.end_headers()
        self.wfile.write(b"%5d" % self.client_address[1])

    def log_message(self, *args):
        pass


CLIENTS = """
import httpx, redis, requests, valkey
web = [requests.Session(), httpx.Client()]
caches = [redis.Redis.from_url(os.environ["CACHE"]), valkey.Valkey.from_url(os.environ["CACHE"])]
other_app = App(url=os.environ["CACHE"], prefix=app.settings.prefix)

@app.job(max_attempts=1)
def ask():
    other_app.enqueue("other", [])
    for client in web:
        record("port " + client.get(os.environ["WEB"]).text)
    for client in caches:
        record(client.client_id())

ask()
"""


def test_clients_that_reconnect_need_no_choice(rig, redis_server):
    require("httpx", "requests", "valkey")
    rig.app(RECORD + CLIENTS)
    rig.enqueue_many("ask", [()] * 2)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Port) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        pool = rig.run_burst("--max-jobs", "1", WEB=f"http://127.0.0.1:{server.server_port}", CACHE=redis_server.url)
        server.shutdown()
    assert len(set(records(rig))) == 12
    assert not pool.lines("fork_unsafe")


SERVICES = """
import http.server, logging.handlers, socket, threading, loguru, tqdm
health = http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler)
threading.Thread(target=health.serve_forever, daemon=True).start()
list(tqdm.tqdm(range(3)))
loguru.logger.add("loguru.log", enqueue=True)
audit = logging.getLogger("audit")
audit.addHandler(logging.handlers.SysLogHandler(("127.0.0.1", int(os.environ["PORT"])), socktype=socket.SOCK_STREAM))

@app.job(max_attempts=1)
def pay():
    audit.warning("paid")
    loguru.logger.info("paid")
    loguru.logger.complete()
"""


def test_log_handlers_and_threads_that_serve_the_master_need_no_choice(rig):
    require("loguru", "tqdm")
    rig.app(SERVICES)
    rig.enqueue_many("pay", [()] * 3)
    with socket.create_server(("127.0.0.1", 0)) as syslog:
        rig.run_burst(PORT=str(syslog.getsockname()[1]))
        with syslog.accept()[0] as connection, connection.makefile() as stream:
            assert stream.read().count("paid") == 3
    assert (rig.folder / "loguru.log").read_text().count("paid") == 3


LISTENER = """
import atexit, logging.handlers, queue
entries = queue.{kind}()
listener = logging.handlers.QueueListener(entries, logging.FileHandler("records"))
listener.start()
atexit.register(listener.stop)
audit = logging.getLogger("audit")
audit.addHandler(logging.handlers.QueueHandler(entries))
audit.warning("imported")

@app.on_worker_start
def begin():
    audit.warning("began")
    {hook}

@app.job(max_attempts=1)
def pay(number):
    audit.warning("paid %d", number)
"""


@pytest.mark.slow_variants("Queue-$")
@pytest.mark.parametrize(("kind", "hook"), [("Queue", ""), ("SimpleQueue", ""), ("Queue", "listener.start()")])
def test_each_record_of_a_queue_listener_is_written_once(rig, kind, hook):
    rig.app(override("batchq.master.exiting", FLUSH_S=3600) + LISTENER.format(kind=kind, hook=hook))
    rig.enqueue_many("pay", [(n,) for n in range(4)])
    rig.run_burst("--max-jobs", "2", n=2)
    assert "began" in records(rig)
    assert sorted(one for one in records(rig) if one != "began") == ["imported", *(f"paid {n}" for n in range(4))]


GENERATOR = """
import random
codes = random.Random(42)

@app.job
def draw():
    record(codes.random())
"""


@pytest.mark.slow_variants("no-preload")
@pytest.mark.parametrize("flag", ["--preload", "--no-preload"])
def test_replacement_does_not_repeat_the_numbers_of_a_modules_generator(rig, flag):
    rig.app(RECORD + GENERATOR)
    rig.enqueue_many("draw", [()] * 3)
    rig.run_burst(flag, "--max-jobs", "1")
    assert len(set(records(rig))) == 3
