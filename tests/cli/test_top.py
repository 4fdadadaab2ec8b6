"""`batchq top` on a real terminal."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import takewhile
from pathlib import Path

import pytest
import redis

from batchq.admin import snapshot
from batchq.core.settings.config import Settings
from batchq.core.util.clock import ManualClock
from batchq.stores.factory import open_store
from tests.support.commands import BATCHQ, JobFactory, Run, environment
from tests.support.servers import Server, flavours
from tests.support.terminal import Terminal

ENTER_SCREEN, LEAVE_SCREEN = b"\x1b[?1049h", b"\x1b[?1049l"


@pytest.fixture
def url(any_url: str) -> str:
    """Run every test on each store."""
    return any_url


@contextmanager
def top(url: str, here: Path, *args: str, columns: int = 80, rows: int = 24, **env: str) -> Iterator[Terminal]:
    command = [*BATCHQ, "top", "--every", "200ms", *args]
    with Terminal(command, environment(BATCHQ_URL=url, **env), here, columns=columns, rows=rows) as terminal:
        yield terminal


@pytest.mark.process
@pytest.mark.parametrize("size", [(80, 24), (160, 50)])
def test_top_shows_counts_pauses_a_queue_and_restores_the_terminal(
    scene: JobFactory, url: str, here: Path, size: tuple[int, int]
) -> None:
    scene.dead("d", "mail")
    for number in range(12):
        scene.pending(f"p{number}", "mail")
    columns, rows = size
    with top(url, here, columns=columns, rows=rows) as terminal:
        terminal.until("pending 12  delayed 0  active 0  dead 1")
        assert ENTER_SCREEN in terminal.raw
        terminal.press("p")
        terminal.until("mail paused")
        assert scene.store.stats("mail").paused
        terminal.press("p")
        terminal.until("mail resumed")
        assert not scene.store.stats("mail").paused
        terminal.press("q")
        assert terminal.wait() == 0
        assert terminal.raw.rstrip().endswith((LEAVE_SCREEN, LEAVE_SCREEN + b"\x1b[?25h"))


@pytest.mark.process
def test_top_requeues_a_group_of_dead_jobs(scene: JobFactory, url: str, here: Path) -> None:
    for number in range(3):
        scene.dead(f"d{number}", "mail", error=f"no user {number}")
    with top(url, here) as terminal:
        terminal.until("dead 3")
        terminal.press("d")
        terminal.until("ValueError: no user")
        terminal.press("\r")
        terminal.until("3 dead of deliver in mail; the newest:")
        terminal.press("r")
        terminal.until("Requeue 3 dead jobs of deliver in mail? y/n")
        terminal.press("y")
        terminal.until("requeued 3 of deliver")
        assert scene.store.stats("mail").counts["pending"] == 3
        terminal.process.terminate()
        assert terminal.wait() == 130
        assert LEAVE_SCREEN in terminal.raw


@pytest.mark.process
def test_wider_terminal_shows_more_columns(scene: JobFactory, url: str, here: Path) -> None:
    scene.pending("p")
    with top(url, here) as terminal:
        terminal.until("default")
        assert "FENCED" not in terminal.text
        terminal.resize(160, 50)
        terminal.until("FENCED")
        terminal.press("q")
        assert terminal.wait() == 0


@pytest.mark.process
def test_no_color_is_respected(scene: JobFactory, url: str, here: Path) -> None:
    scene.dead("d")
    with top(url, here, NO_COLOR="1") as terminal:
        terminal.until("dead 1")
        terminal.press("q")
        assert terminal.wait() == 0
    assert b"\x1b[31m" not in terminal.raw
    assert b"\x1b[36m" not in terminal.raw


def test_top_without_a_terminal_suggests_status_watch(run: Run) -> None:
    run("top").refused(2, "batchq status --watch")


@pytest.mark.process
@pytest.mark.parametrize("flavour", flavours()[:1])
def test_top_reports_an_outage_and_reconnects(own_server: Server, here: Path) -> None:
    store = open_store(own_server.url, Settings())
    JobFactory(store).pending("p")
    with top(own_server.url, here, BATCHQ_ENQUEUE_TIMEOUT="200ms") as terminal:
        terminal.until("pending 1 ")
        own_server.kill()
        terminal.until("DOWN for")
        terminal.forget()
        own_server.start()
        terminal.until("no queues yet")
        terminal.press("q")
        assert terminal.wait() == 0
    store.close()


@pytest.mark.process
@pytest.mark.parametrize("flavour", flavours()[:1])
def test_polling_stays_within_the_command_budget(own_server: Server, monkeypatch) -> None:
    """One simulated minute over 50 queues, counted by the server."""
    clock = ManualClock()
    monkeypatch.setattr(snapshot, "SYSTEM", clock)
    with closing(open_store(own_server.url, Settings())) as store, redis.Redis.from_url(own_server.url) as client:
        for number in range(50):
            JobFactory(store).delayed(f"p{number}", f"q{number}")
        poller = snapshot.Poller(store, own_server.url, 0.5, lambda: None)
        with client.monitor() as monitor:
            start = clock.monotonic()
            while clock.monotonic() - start < 60:
                clock.advance(poller.poll() * 1000)
            client.echo("stop")
            commands = takewhile(lambda command: command["command"] != "ECHO stop", monitor.listen())
            sent = sum(command["client_type"] != "lua" for command in commands)
    assert [queue.stats.counts["delayed"] for queue in poller.snapshot.queues.values()] == [1] * 50
    assert sent < 20 * 60


@pytest.mark.process
def test_top_does_not_create_a_missing_spool(here: Path, tmp_path: Path) -> None:
    with top(f"spool:{tmp_path / 'none'}", here) as terminal:
        terminal.until("no queues yet")
        terminal.press("q")
        assert terminal.wait() == 0
    assert not (tmp_path / "none").exists()
