"""The life cycle of App: its store, settings, hooks, forks and imports."""

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

import batchq
from batchq.app import App
from batchq.core.settings.config import Settings
from batchq.errors import ConfigError
from batchq.stores.factory import open_store
from tests.support.servers import free_port
from tests.support.waiting import DEADLINE_S


def test_url_selects_the_store_and_an_invalid_url_is_refused_without_its_password(tmp_path: Any) -> None:
    assert open_store("memory:", Settings()).traits.kind == "memory"
    redis = open_store(f"redis://127.0.0.1:{free_port()}/0", Settings())
    assert redis.traits.kind == "redis"
    redis.close()
    spool = open_store(f"spool:{tmp_path}/spool", Settings())
    assert spool.traits.kind == "spool"
    spool.close()
    for wrong in ("mysql://u:hunter2@x/0", "memory", "spool:", "memory:x", ""):
        with pytest.raises(ConfigError) as caught:
            open_store(wrong, Settings())
        assert "is not a valid store URL" in str(caught.value)
        assert "hunter2" not in str(caught.value)


def test_store_opens_lazily_once_for_all_threads_and_reopens_after_close() -> None:
    with App("memory:") as app:
        assert app.producer._store is None
        found: list[Any] = []
        threads = [threading.Thread(target=lambda: found.append(app.store)) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len({id(store) for store in found}) == 1
        app.close()
        assert app.store is not found[0]
    assert app.producer._store is None


def test_configure_overrides_constructor_settings() -> None:
    app = App("memory:", lease="20s", max_payload="2KiB")
    assert (app.settings.lease_ms, app.settings.max_payload_bytes) == (20_000, 2048)
    app.configure({"lease": "3s", "max_payload": None})
    assert (app.settings.lease_ms, app.settings.max_payload_bytes) == (3_000, 2048)
    app.configure({"max_payload": 500})
    assert (app.settings.lease_ms, app.settings.max_payload_bytes) == (20_000, 500)


def test_invalid_setting_is_refused_by_the_constructor() -> None:
    with pytest.raises(ConfigError, match="lease"):
        App("memory:", lease="half a minute")
    with pytest.raises(ConfigError, match="did you mean lease"):
        App("memory:", lese=3)


def test_hooks_are_registered_in_order(app: App) -> None:

    @app.on_worker_start
    def first() -> None: ...

    @app.on_worker_start
    def second() -> None: ...

    @app.on_worker_stop
    def last() -> None: ...

    @app.on_dead
    def on_dead(job: Any) -> None: ...

    assert app.worker_start_hooks == [first, second]
    assert app.worker_stop_hooks == [last]
    assert app.dead_hooks == [on_dead]


@pytest.mark.process
@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")
def test_fork_calls_before_fork_and_gives_the_child_a_new_lock() -> None:
    app = App("memory:")
    calls: list[str] = []
    app.store.before_fork = lambda: calls.append("before")  # type: ignore[method-assign]
    held, done = threading.Event(), threading.Event()

    def hold() -> None:
        with app.producer.lock:
            held.set()
            done.wait(DEADLINE_S)

    thread = threading.Thread(target=hold)
    thread.start()
    assert held.wait(DEADLINE_S)
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        with app.producer.lock:
            os.write(write, ",".join(calls).encode())
        os._exit(0)
    os.close(write)
    done.set()
    thread.join()
    with open(read, "rb") as pipe:
        assert pipe.read() == b"before"
    assert os.waitpid(pid, 0)[1] == 0
    assert calls == ["before"]


@pytest.mark.process
@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork here")
def test_a_fork_waits_for_a_store_that_another_thread_is_opening(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The store's modules may be half imported, and the child would wait forever for the importing thread."""
    app = App(f"spool:{tmp_path / 's'}")
    opens, forks, done = threading.Event(), threading.Event(), threading.Event()

    def open_slowly(*given: Any, **more: Any) -> Any:
        opens.set()
        assert forks.wait(DEADLINE_S)
        return open_store(*given, **more)

    def produce() -> None:
        while not done.is_set():
            app.enqueue("send")

    monkeypatch.setattr("batchq.stores.factory.open_store", open_slowly)
    thread = threading.Thread(target=produce)
    thread.start()
    assert opens.wait(DEADLINE_S)
    # Hooks that run before a fork are called in reverse order of registration.
    os.register_at_fork(before=forks.set)
    pid = os.fork()
    if pid == 0:
        signal.alarm(int(DEADLINE_S))
        opened = app.producer._store is not None
        app.enqueue("send")
        os._exit(0 if opened else 1)
    assert os.waitpid(pid, 0)[1] == 0
    done.set()
    thread.join(DEADLINE_S)
    assert not thread.is_alive()
    # The fork released the lock, so the app still works.
    app.close()
    app.enqueue("send")
    app.close()


@pytest.mark.process
def test_import_does_not_load_heavy_dependencies() -> None:
    heavy = "{'redis', 'rich', 'click', 'psutil', 'tenacity', 'asyncio'}"
    code = (
        "import sys, batchq; assert 'orjson' not in sys.modules; "
        "app = batchq.App('memory:'); job = app.job(name='h')(print); "
        "assert 'sqlite3' not in sys.modules; job.enqueue(); "
        f"found = {heavy} & set(sys.modules); assert not found, found"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr


def test_every_exported_name_can_be_imported() -> None:
    for name in batchq.__all__:
        assert getattr(batchq, name) is not None
    assert set(batchq.__all__) <= set(dir(batchq))
    with pytest.raises(AttributeError):
        batchq.nothing  # noqa: B018
