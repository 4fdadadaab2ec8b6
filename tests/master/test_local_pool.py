"""`with app.pool()` in real scripts."""

import os
import signal
import subprocess
import sys
import textwrap
import threading

import pytest

from batchq import App, ConfigError
from tests.support.dependencies import require
from tests.support.pools import on_spool
from tests.support.rig import kill
from tests.support.servers import die_with_parent, free_port
from tests.support.snippets import override
from tests.support.waiting import DEADLINE_S

SQUARE = """
@app.job(result=True, backoff=[0.01])
def square(x):
    return x * x

@app.job
def stuck():
    subprocess.Popen(["sleep", "3600"])
    note("S")
    hold()
"""


def start(rig, source, handlers=SQUARE, *, names_store=True):
    """Start a script whose handlers are in `__main__`."""
    (rig.folder / "tmp").mkdir(exist_ok=True)
    rig.app(textwrap.dedent(handlers) + textwrap.dedent(source))
    script = (rig.folder / "app.py").rename(rig.folder / f"script{len(list(rig.folder.glob('script*')))}.py")
    env = rig.env(TMPDIR=str(rig.folder / "tmp"))
    if not names_store:
        del env["BATCHQ_URL"], env["BATCHQ_SPOOL"]
    return subprocess.Popen(
        [sys.executable, script],
        cwd=rig.folder,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
        preexec_fn=die_with_parent,
    )


def run(rig, source, handlers=SQUARE, **options):
    process = start(rig, source, handlers, **options)
    out, err = process.communicate()
    assert process.returncode == 0, err
    return out.splitlines(), err


def until_stuck(rig):
    rig.until(lambda: rig.ledger.starts(), "the job has started")


def temporary_spools(rig):
    return list((rig.folder / "tmp").glob("batchq-pool-*"))


def test_map_has_retries_time_limits_and_crash_recovery(rig):
    handlers = """
    @app.job(backoff=[0.01], max_attempts=3)
    def work(kind):
        if current_job().attempt == 1:
            if kind == "crash":
                os.kill(os.getpid(), signal.SIGKILL)
            if kind == "raise":
                raise ValueError(kind)
            if kind == "hang":
                hold()
        return [kind, current_job().attempt, os.getpid() != CALLER]
    """
    source = """
    CALLER = os.getpid()
    with app.pool(2):
        print(list(work.map(["plain", "crash", "raise"])))
        print(next(work.options(timeout=0.2, max_attempts=50).map(["hang"]))[1] > 1)
    """
    out, _ = run(rig, source, handlers)
    assert out == ["[['plain', 1, True], ['crash', 2, True], ['raise', 2, True]]", "True"]


@on_spool
def test_block_waits_for_its_jobs_but_not_for_distant_ones(rig):
    source = """
    before = square.enqueue(2)
    with app.pool(1):
        soon = square.enqueue_in(0.2, 3)
        later = square.enqueue_in(3600, 4)
    print(before.result(0), soon.result(0), later.status().value, app.store.masters())
    """
    assert run(rig, source) == (["4 9 delayed []"], "")


@on_spool
def test_wait_false_leaves_waiting_jobs(rig):
    run(rig, "with app.pool(1, wait=False):\n    square.enqueue_in(50, 3)")
    assert rig.stats().counts["delayed"] == 1


@pytest.mark.slow_variants("SIGTERM")
@on_spool
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
def test_signal_to_the_script_leaves_no_process_and_releases_the_job(rig, number):
    process = start(rig, "with app.pool(2):\n    stuck.enqueue()")
    until_stuck(rig)
    os.killpg(process.pid, number)
    process.communicate()
    assert process.returncode == -number
    rig.until_clean()
    assert rig.stats().counts["active"] == 0
    assert rig.stats().counts["pending"] + rig.stats().counts["delayed"] == 1


@on_spool
def test_pool_stops_although_another_child_of_the_killed_script_remains(rig):
    source = """
    with app.pool(1):
        if os.fork() == 0:
            os.closerange(1, 3)
            hold("sibling")
            os._exit(0)
        stuck.enqueue()
    """
    process = start(rig, source, names_store=False)
    until_stuck(rig)
    kill(process.pid)
    process.communicate()
    assert temporary_spools(rig) == []
    rig.release("sibling")


@on_spool
def test_exception_stops_the_workers_before_it_leaves_the_block(rig):
    source = """
    import psutil
    try:
        with app.pool(2) as pool:
            ref = stuck.enqueue()
            while not os.path.exists(os.environ["LEDGER"]) or not os.path.getsize(os.environ["LEDGER"]):
                time.sleep(0.01)
            processes = [psutil.Process(pool.pid), *psutil.Process(pool.pid).children()]
            raise KeyError
    except KeyError:
        print(len(processes), any(one.is_running() for one in processes))
    """
    assert run(rig, source)[0] == ["3 False"]


@on_spool
def test_wait_raises_if_the_master_is_killed(rig):
    source = """
    try:
        with app.pool(1) as pool:
            os.kill(pool.pid, signal.SIGKILL)
            square.enqueue_in(3600, 1).result()
    except PoolFailed as error:
        print(error)
    """
    assert "its master was killed by SIGKILL" in run(rig, source)[0][0]


@on_spool
def test_failing_start_hook_raises_on_entry(rig):
    source = """
    app.on_worker_start(lambda: 1 / 0)
    try:
        with app.pool(1):
            print("entered")
    except PoolFailed as error:
        print(error)
    """
    out, err = run(rig, textwrap.dedent(source), override("batchq.master.group", MAX_BOOT_FAILURES=1) + SQUARE)
    assert out == ["The pool has stopped: its workers cannot start. Its log is on standard error."]
    assert "ZeroDivisionError" in err


@on_spool
def test_scripts_without_a_store_do_not_run_each_others_jobs(rig):
    source = """
    @app.job(result=True)
    def name(n):
        return NAME

    with app.pool(1):
        open(NAME, "w").close()
        hold("a"), hold("b")
        names, ref = set(name.map(range(50))), name.enqueue(0)
    print(names, ref.result(0))
    """
    processes = {name: start(rig, source, f"NAME = {name!r}\n", names_store=False) for name in "ab"}
    for name, process in processes.items():
        assert process.communicate() == (f"{{'{name}'}} {name}\n", "")
    assert temporary_spools(rig) == []


@on_spool
def test_temporary_spool_with_unfinished_jobs_is_kept(rig):
    _, err = run(rig, "with app.pool(1):\n    square.enqueue_in(3600, 1)", names_store=False)
    [path] = temporary_spools(rig)
    assert f"temporary_spool_kept jobs=1 path={path}" in err
    with App(spool=path) as app:
        assert app.store.stats("default").counts["delayed"] == 1


@on_spool
def test_isolated_pool_runs_no_schedules(rig):
    source = """
    app.schedule(square, every=1, args=[1])
    with app.pool(1, isolated=True):
        print(list(square.map([3])), list(app.schedules()))
    """
    assert run(rig, source)[0] == ["[9] []"]
    assert rig.store.queues() == []


def test_another_pool_never_runs_a_scripts_handler(rig):
    rig.app("@app.job\ndef square(x):\n    return 'other'")
    rig.start()
    rig.until(rig.store.masters, "the pool has published its status")
    source = """
    try:
        with app.pool(1):
            print("entered")
    except ConfigError as error:
        print(error)
    with app.pool(1, isolated=True):
        print(list(square.map(range(4))))
    """
    refusal, results = run(rig, source)[0]
    assert "serves the queue default" in refusal
    assert "isolated=True" in refusal
    assert results == "[0, 1, 4, 9]"


@on_spool
def test_pool_stops_if_another_starts_on_its_queue(rig):
    process = start(rig, "with app.pool(1):\n    square.enqueue_in(3600, 1).result()")
    rig.until_counts(delayed=1)
    rig.app("@app.job\ndef square(x): ...")
    rig.start(ready=False)
    assert "PoolFailed: Another pool" in process.communicate()[1]


@on_spool
def test_nested_async_pools_take_settings_and_refuse_late_handlers(rig):
    source = """
    import asyncio

    @app.job(queue="io")
    async def meet(n):
        arrived.add(n)
        while len(arrived) < 3:
            await asyncio.sleep(0.01)
        return n

    async def main():
        async with app.pool(1, queues="io", concurrency=3), app.pool(1, queues="default"):
            print([n async for n in meet.amap(range(3))], await (await square.aenqueue(4)).aresult())
            try:
                app.job(name="late")(print)
            except ConfigError as error:
                print(error)

    arrived = set()
    asyncio.run(main())
    """
    out, _ = run(rig, source, names_store=False)
    assert out[0] == "[0, 1, 2] 16"
    assert out[1].startswith("The handler late must be defined before `with app.pool()`")


@on_spool
def test_script_keeps_its_transaction_and_its_exit_functions(rig, postgres):
    require("sqlalchemy")
    source = f"""
    import atexit
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import Session

    engine = create_engine({postgres.url!r})
    with engine.begin() as connection:
        connection.execute(text("create table t (n int)"))

    @app.job
    def count(_):
        with engine.connect() as connection:
            return connection.scalar(text("select count(*) from t"))

    atexit.register(print, "exit")
    with Session(engine) as session:
        session.execute(text("insert into t values (1)"))
        with app.pool(2):
            print(list(count.map(range(2))))
            session.commit()
            print(list(count.map(range(2))))
    """
    assert run(rig, source) == (["[0, 0]", "[1, 1]", "exit"], "")


@pytest.mark.gate
def test_open_sqlite_transaction_is_refused(tmp_path):
    require("sqlalchemy")
    from sqlalchemy import create_engine, text

    engine = create_engine(f"sqlite:///{tmp_path}/db")
    with engine.begin() as connection:
        connection.execute(text("create table t (n int)"))
        connection.execute(text("insert into t values (1)"))
        with pytest.raises(ConfigError, match="Commit it first"), App(spool=tmp_path / "spool").pool(1):
            pass
    engine.dispose()


def test_invalid_uses_are_refused(tmp_path):
    app = App(spool=tmp_path)
    with pytest.raises(ConfigError, match="processes"):
        app.pool(0)
    with pytest.raises(ConfigError, match="does not take url"):
        app.pool(1, url="memory:")
    with app.testing(), pytest.raises(ConfigError, match="needs a real store"), app.pool(1):
        pass


@on_spool
def test_overlapping_blocks_share_one_temporary_spool(rig):
    source = """
    from contextlib import ExitStack
    before = app.settings.store_url
    with ExitStack() as first:
        first.enter_context(app.pool(1, isolated=True))
        with app.pool(1, isolated=True):
            first.close()
            assert app.settings.store_url != before
            print(list(square.map([3])))
    print(app.settings.store_url == before)
    """
    assert run(rig, source) == (["[9]", "True"], "")


@on_spool
def test_what_an_isolated_block_started_never_uses_the_apps_store(rig):
    source = """
    open("rows.jsonl", "w").write('{"x": 4}')
    with app.pool(1, isolated=True):
        with app.batch() as batch:
            square.enqueue(2)
        with app.workflow() as flow:
            flow.add(square.bind(3))
        imported = app.import_file("rows.jsonl", square)
        unread, half_read = square.map([1], timeout=60), square.map(range(10**6), timeout=60)
        next(half_read)
    print([one.value for one in batch.results(0)], flow.wait(0).state, imported.progress().completed)
    for results in (unread, half_read):
        try:
            list(results)
        except PoolFailed as error:
            print("inside the block" in str(error))
    print(app.producer.opened_ms)
    """
    assert run(rig, source) == (["[4] completed 1", "True", "True", "0"], "")


@on_spool
def test_isolated_block_leaves_the_outbox_to_the_apps_pools(rig):
    require("sqlalchemy")
    source = """
    from sqlalchemy import MetaData, create_engine, text
    from sqlalchemy.orm import Session
    from batchq.sqlalchemy import enqueue_on_commit, use_outbox

    engine, metadata = create_engine("sqlite:///shop.db"), MetaData()
    use_outbox(app, engine, metadata)
    metadata.create_all(engine)
    ordered = square.options(sequence="a")
    with Session(engine) as early, Session(engine) as session:
        enqueue_on_commit(early, ordered, 2)
        with app.pool(1, isolated=True):
            early.commit()
            inside = enqueue_on_commit(session, ordered, 3)
            session.commit()
            late = enqueue_on_commit(session, square, 4)
        session.commit()
        print(inside.result(0), late.get().args, session.scalar(text("select count(*) from batchq_outbox")))
    """
    out, err = run(rig, source)
    assert out == ["9 [4] 1"]
    assert "The commit came after the end of `with app.pool()`" in err


@on_spool
def test_exception_keeps_a_temporary_spool_with_jobs(rig):
    source = """
    from contextlib import suppress
    with suppress(KeyError), app.pool(1, isolated=True):
        square.enqueue_in(30, 1)
        raise KeyError
    """
    assert "temporary_spool_kept jobs=1" in run(rig, source)[1]
    assert len(temporary_spools(rig)) == 1


def test_other_thread_cannot_reopen_the_store_that_is_being_replaced(tmp_path):
    with App(spool=tmp_path / "real") as app:
        store, thread = app.store, threading.Thread(target=lambda: app.enqueue("other"))

        def close_slowly(close=store.close):
            close()
            thread.start()
            thread.join(0.2)

        store.close = close_slowly
        with app.producer.overriding({"spool": str(tmp_path / "temporary")}):
            thread.join()
        assert app.store.queues() == []


@on_spool
def test_workers_log_although_another_thread_was_writing_at_the_fork(rig):
    source = """
    import logging, threading
    read_end, write_end = os.pipe()
    stream = open(write_end, "w")
    logging.basicConfig(stream=stream)
    # This thread holds the stream's lock until the pipe is read.
    threading.Thread(target=logging.warning, args=["x" * 200_000]).start()
    os.read(read_end, 1)

    @app.job
    def logs(x):
        logging.warning("job")
        return x

    with app.pool(1):
        threading.Thread(target=open(read_end).read, daemon=True).start()
        print(list(logs.map([1], timeout=60)))
    """
    assert run(rig, source) == (["[1]"], "")


@on_spool
def test_script_keeps_its_signal_settings_and_still_sees_a_killed_master(rig):
    source = """
    @app.job
    def kills_master():
        time.sleep(0.2)
        os.kill(os.getppid(), signal.SIGKILL)
        hold()

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    with app.pool(1):
        print(signal.SIGUSR1 in signal.pthread_sigmask(signal.SIG_BLOCK, []))
    try:
        with app.pool(1):
            kills_master.enqueue()
    except PoolFailed:
        print("failed")
    """
    assert run(rig, source)[0] == ["True", "failed"]


@on_spool
def test_second_interrupt_leaves_no_zombie(rig):
    source = """
    import psutil
    from unittest import mock
    try:
        with app.pool(1) as pool:
            master = psutil.Process(pool.pid)
            master.suspend()
            interrupts = mock.patch("time.sleep", side_effect=KeyboardInterrupt)
            interrupts.start()
            raise KeyboardInterrupt
    except KeyboardInterrupt:
        interrupts.stop()
    master.resume()
    while master.is_running():
        time.sleep(0.01)
    print(psutil.Process().children())
    """
    assert run(rig, source)[0] == ["[]"]


@on_spool
def test_first_celery_task_can_be_sent_inside_a_block(rig):
    require("celery")
    source = """
    from celery import Celery
    celery = Celery(broker_transport="batchq.celery:Transport", broker_transport_options={"batchq_app": app})
    with app.pool(1):
        celery.send_task("other")
    """
    run(rig, source)
    assert rig.store.stats("celery").counts["pending"] == 1


@on_spool
def test_workers_have_the_callers_context_variables_but_not_its_batch(rig):
    handlers = """
    import contextvars, decimal
    TENANT = contextvars.ContextVar("tenant")

    @app.job(result=True, max_attempts=1)
    def look():
        child = app.enqueue("elsewhere", queue="other")
        return [TENANT.get(), str(decimal.Decimal("0.125").quantize(decimal.Decimal("0.01"))), child.get().batch]
    """
    source = """
    TENANT.set("acme")
    decimal.getcontext().rounding = decimal.ROUND_HALF_UP
    with app.batch(), app.pool(1):
        print(look.enqueue().result())
    """
    assert run(rig, source, handlers)[0] == ["['acme', '0.13', '']"]


@on_spool
def test_only_deaths_that_the_caller_does_not_see_are_logged(rig):
    handlers = """
    @app.job(max_attempts=1)
    def fail(why):
        raise ValueError(why)
    """
    source = """
    with app.pool(1):
        list(fail.map(["mapped"], return_exceptions=True))
        fail.enqueue("enqueued")
    """
    _, err = run(rig, source, handlers)
    assert "enqueued" in err
    assert "mapped" not in err


def test_jobs_of_a_killed_scripts_map_are_deleted(rig):
    process = start(rig, "with app.pool(1):\n    list(stuck.map(stuck.bind() for _ in range(3)))")
    until_stuck(rig)
    process.kill()
    process.communicate()
    rig.until_clean()
    assert not any(rig.stats().counts.values())


@on_spool
def test_own_threads_cause_no_warning_about_the_fork(rig):
    source = """
    import asyncio, warnings
    asyncio.run(square.aenqueue(2))
    warnings.simplefilter("always", DeprecationWarning)
    with app.pool(1):
        pass
    """
    assert "multi-threaded" not in run(rig, source)[1]


@on_spool
@pytest.mark.parametrize("keyword", ["async with", pytest.param("with", marks=pytest.mark.slow)])
def test_death_of_the_master_is_logged_although_nothing_waits_for_a_result(rig, keyword):
    source = f"""
    import asyncio, logging.handlers, queue
    records = queue.Queue()
    logging.getLogger("batchq").addHandler(logging.handlers.QueueHandler(records))

    async def main():
        {keyword} app.pool(1, wait=False):
            pass
        {keyword} app.pool(1, wait=False) as pool:
            os.kill(pool.pid, signal.SIGKILL)
            record = records.get(timeout={DEADLINE_S})
            print(record.levelname, record.message)

    try:
        asyncio.run(main())
    except PoolFailed:
        print("further records:", records.qsize())
    """
    out, _ = run(rig, source, override("batchq.master.local_pool", WATCH_S=0.001) + SQUARE)
    assert out[0].startswith("ERROR pool_failed")
    assert "SIGKILL" in out[0]
    assert out[1] == "further records: 0"


@on_spool
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists native threads")
def test_each_pool_warns_only_of_new_native_threads_and_never_of_those_of_io_uring(rig):
    source = """
    import ctypes
    libc, thread = ctypes.CDLL(None), ctypes.c_void_p()
    for name in (b"iou-sqp-12", b"vips", b"iou-wrk-12", b"rayon"):
        assert libc.pthread_create(ctypes.byref(thread), None, libc.pause, None) == 0
        assert libc.pthread_setname_np(thread, name) == 0
        with app.pool(1, wait=False):
            pass
    """
    _, err = run(rig, source)
    warned = [line.split('"')[1] for line in err.splitlines() if "fork_unsafe" in line]
    assert warned == ["1 native thread (vips)", "1 native thread (rayon)"]


WEB_SERVER = """
import logging.handlers, queue, threading
records = queue.Queue()
logging.handlers.QueueListener(records, logging.NullHandler()).start()
logging.getLogger().addHandler(logging.handlers.QueueHandler(records))
logging.getLogger("batchq").addHandler(logging.StreamHandler())
threading.Thread(target=threading.Event().wait, name="requests", daemon=True).start()
"""


@pytest.mark.slow_variants("False")
@on_spool
@pytest.mark.parametrize("isolated", [False, True])
def test_log_listener_and_the_programs_other_threads_are_not_reported(rig, isolated):
    source = f"for _ in range(2):\n    with app.pool(1, isolated={isolated}): pass"
    err = run(rig, WEB_SERVER + source)[1]
    assert "fork_unsafe" not in err


@on_spool
def test_shared_pool_reports_a_metrics_server(rig):
    require("prometheus_client")
    source = f"""
    import prometheus_client
    prometheus_client.start_http_server({free_port()}, "127.0.0.1")
    with app.pool(1, isolated=False): pass
    """
    assert "PROMETHEUS_MULTIPROC_DIR" in run(rig, source)[1]


@pytest.mark.slow_variants("dedicated=")
@on_spool
@pytest.mark.parametrize(
    ("arguments", "is_reported"),
    [
        ("isolated=False", True),
        ("isolated=False, dedicated='none'", False),
        ("isolated=False, dedicated={'default': {}}", False),
        ("isolated=True", False),
    ],
)
def test_shared_pool_reports_that_it_skips_the_dedicated_setting(rig, arguments, is_reported):
    (rig.folder / "pyproject.toml").write_text("[tool.batchq.dedicated]\ndefault = {}\n")
    err = run(rig, f"with app.pool({arguments}): pass")[1]
    assert ("app.pool skips the `dedicated` setting" in err) == is_reported


@on_spool
def test_shared_pool_warns_of_its_settings_like_the_start_command(rig):
    source = """
    app.configure(url="spool:elsewhere")
    with app.pool(1, isolated=False, queues=["default", "defualt"]): pass
    """
    err = run(rig, source)[1]
    assert "Did you mean default?" in err
    assert "Set url and prefix in one place" in err
