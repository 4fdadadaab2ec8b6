"""FIFO notifications that wake idle workers and masters."""

import errno
import os
import select
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.errors import StoreError, StoreUnavailable
from batchq.spool import SpoolStore
from batchq.spool.disk import fs, wake
from tests.support.spools import Q, a_job, fork
from tests.support.waiting import until


@pytest.fixture
def store(tmp_path: Path) -> Iterator[SpoolStore]:
    opened = SpoolStore(tmp_path / "s")
    yield opened
    opened.close()


def woken(waiters: list[wake.FifoWaiter]) -> list[wake.FifoWaiter]:
    """Return the waiters that are readable now."""
    readable, _, _ = select.select(waiters, [], [], 0)
    return readable


def test_each_job_wakes_one_worker(store: SpoolStore) -> None:
    waiters = [store.wake_waiter([Q]) for _ in range(8)]
    for waiter in waiters:
        waiter.arm()
    for n in range(1, 9):
        store.enqueue(Q, [a_job()])
        assert len(woken(waiters)) == n


def test_notification_goes_to_a_worker_of_that_queue(store: SpoolStore) -> None:
    mail, images = store.wake_waiter(["mail"]), store.wake_waiter(["images"])
    mail.arm()
    images.arm()
    store.enqueue("images", [a_job()])
    assert woken([mail, images]) == [images]


def test_new_earliest_due_time_wakes_every_master(store: SpoolStore) -> None:
    timers = [store.timer_waiter([Q]) for _ in range(3)]
    for timer in timers:
        timer.arm()
    store.enqueue(Q, [a_job(delay_ms=60_000)])
    assert woken(timers) == timers
    assert all(timer.take() for timer in timers)
    for timer in timers:
        timer.arm()
    store.enqueue(Q, [a_job(delay_ms=90_000)])
    assert woken(timers) == []


@pytest.mark.process
def test_killed_waiter_is_skipped_and_removed(store: SpoolStore) -> None:

    def child() -> None:
        waiters = [store.wake_waiter([Q]) for _ in range(3)]
        for waiter in waiters:
            waiter.arm()
        signal.pause()

    waiting = Path(store.path) / "waiting"
    pid = fork(child)
    until(lambda: len(os.listdir(waiting)) == 3, "the child is armed")
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    mine = store.wake_waiter([Q])
    mine.arm()
    for _ in range(4):
        store.enqueue(Q, [a_job()])
    assert woken([mine]) == [mine]
    assert [name for name in os.listdir(waiting) if not name.endswith(":")] == []


def test_waiter_gets_no_notification_after_take(store: SpoolStore) -> None:
    busy, idle = store.wake_waiter([Q]), store.wake_waiter([Q])
    busy.arm()
    assert not busy.take()
    idle.arm()
    store.enqueue(Q, [a_job()])
    assert woken([busy, idle]) == [idle]


@pytest.mark.parametrize("kind", ["wake", "timer"])
def test_waiter_that_arms_during_a_notification_is_woken(
    store: SpoolStore, monkeypatch: pytest.MonkeyPatch, kind: wake.Kind
) -> None:
    waiter = wake.FifoWaiter(store._database.layout, kind, [Q])
    link = fs.link

    def arm_first(source: str, target: str) -> None:
        if target.endswith(":"):
            waiter.arm()
        link(source, target)

    monkeypatch.setattr(fs, "link", arm_first)
    store.enqueue(Q, [a_job(delay_ms=60_000 if kind == "timer" else 0)])
    assert woken([waiter]) == [waiter]
    assert os.listdir(Path(store.path) / "waiting") == [], "the notification must not wake another waiter"
    waiter.close()


def test_closed_waiter_passes_on_an_unused_notification(store: SpoolStore) -> None:
    first, second = store.wake_waiter([Q]), store.wake_waiter([Q])
    first.arm()
    store.enqueue(Q, [a_job()])
    second.arm()
    first.close()
    assert woken([second]) == [second]


def test_paused_queue_wakes_no_worker_until_it_is_resumed(store: SpoolStore) -> None:
    waiter = store.wake_waiter([Q])
    store.pause(Q)
    waiter.arm()
    store.enqueue(Q, [a_job()])
    assert woken([waiter]) == []
    store.resume(Q)
    assert woken([waiter]) == [waiter]


def test_waiter_recreates_its_deleted_files(store: SpoolStore) -> None:
    waiter = store.wake_waiter([Q])
    waiter.arm()
    for folder in ("waiting", "waiters"):
        for path in (Path(store.path) / folder).iterdir():
            path.unlink()
    waiter.take()
    waiter.arm()
    store.enqueue(Q, [a_job()])
    assert woken([waiter]) == [waiter]


def test_unusable_waiting_directory_raises_in_take_until_it_is_fixed(store: SpoolStore) -> None:
    waiter = store.wake_waiter([Q])
    waiting = Path(store.path) / "waiting"
    waiting.rmdir()
    waiting.touch()
    for _ in range(2):
        waiter.arm()
        assert woken([waiter]) == [waiter]
        with pytest.raises(StoreError, match=f"{waiting}: cannot wait for notifications .*remove"):
            waiter.take()
    waiting.unlink()
    waiter.arm()
    store.enqueue(Q, [a_job()])
    assert woken([waiter]) == [waiter]


def test_waiter_recovers_after_a_failed_reopen_without_closing_another_descriptor(
    store: SpoolStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    waiter = store.wake_waiter([Q])
    for folder in ("waiting", "waiters"):
        shutil.rmtree(Path(store.path) / folder)

    def refuse(_: str) -> int:
        raise OSError(errno.EMFILE, "no descriptor is left")

    with monkeypatch.context() as patch:
        patch.setattr(fs, "make_fifo", refuse)
        with pytest.raises(StoreUnavailable):
            waiter.arm()
        with open(os.devnull) as another:
            with pytest.raises(StoreUnavailable):
                waiter.arm()
            assert os.fstat(another.fileno())
    waiter.arm()
    store.enqueue(Q, [a_job()])
    assert woken([waiter]) == [waiter]


def test_tidy_removes_only_old_fifos_of_dead_waiters(store: SpoolStore) -> None:
    folder = Path(store.path) / "waiters"
    os.mkfifo(folder / "1-dead")
    alive = store.wake_waiter([Q])
    alive.arm()
    now = (folder / "1-dead").lstat().st_ctime
    wake.tidy(store._database.layout, now + 30)
    assert (folder / "1-dead").exists()
    wake.tidy(store._database.layout, now + 3600)
    assert not (folder / "1-dead").exists()
    store.enqueue(Q, [a_job()])
    assert woken([alive]) == [alive]


@pytest.mark.process
def test_forked_child_closes_an_inherited_waiter_without_affecting_the_parent(store: SpoolStore) -> None:
    waiter = store.wake_waiter([Q])
    waiter.arm()

    def child() -> None:
        assert waiter.fileno() == -1

    pid = fork(child)
    assert os.waitpid(pid, 0)[1] == 0
    store.enqueue(Q, [a_job()])
    assert woken([waiter]) == [waiter]
