"""The warnings about workers that run old code."""

import os
import signal
import sys
import threading
from types import SimpleNamespace
from zlib import crc32

import pytest

from batchq import App
from batchq.master.source_files import SourceFile, read_source_code
from batchq.master.tasks import old_code
from batchq.master.tasks.base import Access
from batchq.master.tasks.old_code import SourceWatch, warn_of_other_pools
from tests.support.rig import kill
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def warnings(monkeypatch):
    found = []
    monkeypatch.setattr(old_code, "log", SimpleNamespace(event=lambda level, name, **keys: found.append(keys)))
    return found


@pytest.mark.parametrize(
    ("contents", "is_reloading", "count"),
    [
        pytest.param(["new"] * 4, False, 1, id="edited"),
        pytest.param(["old"] * 3, False, 0, id="touched"),
        pytest.param(["", "old", "", "old"], False, 0, id="being copied"),
        pytest.param([None] * 3, False, 0, id="deleted"),
        pytest.param(["new"] * 3, True, 0, id="reloading"),
    ],
)
def test_only_a_lasting_change_of_content_is_reported(tmp_path, monkeypatch, warnings, contents, is_reloading, count):
    monkeypatch.setattr("batchq.master.file_check.SLICE_S", DEADLINE_S)
    path = tmp_path / "tasks.py"
    watch = SourceWatch([SourceFile(str(path), 0, crc32(b"old"))], lambda: is_reloading)
    for content in contents:
        if content is not None:
            path.write_text(content)
        list(watch.slices())
    assert [one["path"] for one in warnings] == [str(path)] * count


def test_file_that_hangs_blocks_one_thread_and_not_the_master(tmp_path):
    os.mkfifo(path := tmp_path / "tasks.py")
    watch = SourceWatch([SourceFile(str(path), 0, 0)], lambda: False)
    for _ in range(3):
        list(watch.slices())
    threads = [one for one in threading.enumerate() if one.name == "batchq-sources"]
    path.write_text("")
    assert len(threads) == 1
    threads[0].join(DEADLINE_S)


@pytest.mark.parametrize(("handler_module", "is_included"), [("tasks", False), ("__main__", True)])
def test_script_that_only_starts_the_pool_is_not_the_apps_code(tmp_path, monkeypatch, handler_module, is_included):
    def greet(): ...

    greet.__module__ = handler_module
    app = App()
    app.job(name="greet")(greet)
    script = tmp_path / "manage.py"
    script.touch()
    monkeypatch.setitem(sys.modules, "__mp_main__", SimpleNamespace(__file__=str(script)))
    paths = [file.path for file in read_source_code(app.registry).files]
    assert (str(script) in paths) is is_included


def test_edit_is_reported_by_the_running_pool_and_by_a_new_one(rig):
    rig.app("@app.job\ndef greet(): return 'old'")
    old = rig.start()
    rig.app("@app.job\ndef greet(): return 'edited'")
    [line] = rig.run_burst("--no-preload").lines("code_changed")
    assert f"kill -HUP {old.pid}" in line
    [line] = rig.until(lambda: old.lines("code_changed"), "the pool notices the edit")
    assert "`batchq reload`" in line
    assert "--autoreload" in line
    old.send(signal.SIGHUP)
    rig.until(lambda: old.lines("reloaded"), "the pool has reloaded")
    assert rig.run_burst("--no-preload").lines("code_changed") == []
    assert old.lines("code_changed") == [line]


def test_unrelated_stopping_and_killed_pools_are_not_reported(rig, warnings):
    rig.app("@app.job\ndef wait(): hold()")
    rig.enqueue("wait")
    pool = rig.start()
    rig.until_counts(active=1)
    [report] = rig.store.masters()

    def reported(app=report["app"], digest="edited", queue="default"):
        warnings.clear()
        warn_of_other_pools(Access(rig.store, [queue], int), app, digest, [queue])
        return [one["pid"] for one in warnings]

    assert reported() == [pool.pid]
    assert reported(app="other:app") == reported(queue="mail") == reported(digest=report["source_digest"]) == []
    pool.send(signal.SIGTERM)
    rig.until(lambda: not reported(), "the pool has reported that it is stopping")
    kill(pool.pid)
    pool.wait()
    rig.store.publish(report["id"], report, 3_600_000)
    assert reported() == []
