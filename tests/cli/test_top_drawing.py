"""The drawing, polling and key handling of `batchq top`, without a terminal."""

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from batchq.admin.failures import DeadJobs
from batchq.admin.overview import QueueHealth
from batchq.admin.snapshot import Poller, Snapshot
from batchq.app import App
from batchq.cli.top.draw import View, count, screen
from batchq.cli.top.screen import act, keys_of
from batchq.core.formats.states import TOTALS
from batchq.core.reporting.places import Place
from batchq.errors import QueueUnavailable
from batchq.job import Buried, NewJob, QueueStats, new_id, pack_error, pack_row
from batchq.stores.lists import POOLS


def worker(number: int, **more: Any) -> dict[str, Any]:
    named = {"handler": "ümläut_日本語_handler_with_a_long_name", "job": new_id(), "queue": "q", "running_ms": number}
    return {"id": f"w{number}", "host": "h" * 40, "pid": number, "state": "busy", "rss": 5 << 30, **named, **more}


def stats(**counts: int) -> QueueStats:
    all_counts = {"pending": 0, "delayed": 0, "active": 0, "completed": 0, "dead": 0} | counts
    return QueueStats(True, all_counts, dict.fromkeys(TOTALS, 123_456_789), 90_061_000)


def snapshot(queues: int, workers: int) -> Snapshot:
    out = Snapshot("redis://" + "long-name." * 12 + "example.org:6379/0", "redis", "redis 7.0.15", revision=3)
    for number in range(queues):
        health = QueueHealth(f"queue-{number}-{'x' * 50}", stats(pending=10**12, dead=999_999, delayed=1_000_000), 1.0)
        health.update(stats(pending=10**12), 2.0)
        health.due_at = 86_500.0
        out.queues[health.name] = health
    out.masters = [{"workers": [worker(number) for number in range(workers)]}]
    out.masters_at = 1.0
    out.throughput.extend(float(number % 7) for number in range(300))
    return out


@pytest.mark.parametrize("size", [(80, 24), (160, 50), (40, 8), (47, 9), (300, 100), (20, 5), (80, 8)])
@pytest.mark.parametrize(("queues", "workers"), [(0, 0), (1, 1), (3, 8), (60, 200)])
def test_every_page_fits_the_terminal_size(size: tuple[int, int], queues: int, workers: int) -> None:
    columns, rows = size
    for page, blocks in itertools.product(("main", "dead", "error"), (True, False)):
        current = snapshot(queues, workers)
        if page == "dead":
            current.down_since, current.error = 1.0, "can't be reached " * 30
        view = View(page=page, place=10**6, dead=DeadJobs(list(current.queues)), blocks=blocks)
        lines = screen(current, view, columns, rows, 100.0)
        assert len(lines) == rows
        assert max(line.cell_len for line in lines) <= columns
        assert all("\n" not in line.plain for line in lines)


def test_main_page_shows_the_selected_queue_and_the_longest_running_worker_first() -> None:
    current = snapshot(30, 3)
    # A worker between two jobs counts as busy, as in `batchq status`.
    current.masters[0]["workers"][0] |= {"job": None, "handler": None, "running_ms": 0}
    text = [line.plain for line in screen(current, View(place=29), 80, 24, 3.0)]
    assert any(line.startswith("queue-29-") for line in text)
    [title] = [line for line in text if line.startswith("3 workers")]
    assert title == "3 workers, 3 busy, on 1 host"
    pids = [line.split()[1] for line in text[text.index(title) + 2 : -1] if line.strip()]
    assert pids == ["2", "1", "0"]
    narrow = "\n".join(line.plain for line in screen(current, View(), 47, 24, 3.0))
    assert "HANDLER" in narrow, "handler names take priority over CPU and memory"
    assert "CPU" not in narrow
    assert count(999_999) == "999999"
    assert (count(12_345), count(1_234_567), count(10**12)) == ("12,345", "1.23M", "1T")


def test_worker_has_the_place_of_its_job() -> None:
    current = snapshot(1, 1)
    current.masters[0]["workers"][0] |= {"job": "j", "place": Place(("resize (images.py:41)",)).as_dict()}
    assert any("j in resize (images.py:41)" in line.plain for line in screen(current, View(), 160, 24, 3.0))


def test_outage_is_shown_and_figures_are_marked_as_stale() -> None:
    current = snapshot(1, 0)
    current.down_since, current.error = 10.0, "redis at x: refused"
    text = "\n".join(line.plain for line in screen(current, View(), 120, 24, 15.0))
    assert "DOWN for 5s" in text
    assert "redis at x: refused" in text
    assert "LAST SEEN" in text


def test_rates_cover_recent_seconds_and_reset_with_the_totals() -> None:
    health = QueueHealth("q", stats(), 0.0)

    def see(at: float, enqueued: int) -> None:
        health.update(QueueStats(False, stats().counts, dict.fromkeys(TOTALS, 0) | {"enqueued": enqueued}, 0), at)

    see(0.0, 0)
    assert health.arrivals is None
    for second in range(1, 21):
        see(float(second), 100 if second <= 10 else 100 + (second - 10) * 30)
    assert health.arrivals == pytest.approx(30)
    see(21.0, 0)
    assert health.arrivals is None


def test_key_sequences_are_decoded_and_unknown_ones_ignored() -> None:
    assert keys_of(b"\x1b[A\x1bOBjkp\r") == ["up", "down", "down", "up", "p", "enter"]
    assert keys_of(b"\x1b[5~q") == ["q"]
    assert keys_of(b"\x1b") == ["esc"]
    assert keys_of(b"\x1b[1;5C") == []


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    with App(f"spool:{tmp_path / 'spool'}") as app:
        yield app


@pytest.mark.gate
def test_queues_beyond_the_polling_budget_are_polled_in_turn(app: App) -> None:
    for number in range(40):
        app.store.enqueue(f"q{number}", [NewJob(new_id(), pack_row("j"))])
    poller = Poller(app.store, app.settings.store_url, 1.0, lambda: None)
    seen = []
    for _ in range(40):
        poller.poll()
        assert poller._spent <= 16 + 13
        seen.append(sum(bool(health.seen) for health in poller.snapshot.queues.values()))
        lines = [line.plain for line in screen(poller.snapshot, View(), 80, 24, 1.0)]
        [sums] = [line for line in lines if line.startswith("pending")]
        assert sums.startswith(f"pending {seen[-1]} ")
        assert (f"in {seen[-1]} of 40 queues so far" in sums) == (seen[-1] < 40), "partial totals must be labelled"
    assert seen == sorted(seen)
    assert seen[0] < seen[-1] == 40
    assert all(health.stats.counts["pending"] == 1 for health in poller.snapshot.queues.values())


def test_selection_stays_on_its_queue_when_another_is_inserted(app: App) -> None:
    app.store.enqueue("mail", [NewJob(new_id(), pack_row("j"))])
    poller = Poller(app.store, app.settings.store_url, 1.0, lambda: None)
    poller.poll()
    view = View()
    screen(poller.snapshot, view, 80, 24, 1.0)
    app.store.enqueue("a-new-one", [NewJob(new_id(), pack_row("j"))])
    poller._queues_at = 0.0
    poller.poll()
    assert list(poller.snapshot.queues) == ["a-new-one", "mail"]
    act("p", view, poller)
    action = poller._actions.get()
    assert action is not None
    poller._do(action)
    assert (app.store.stats("mail").paused, app.store.stats("a-new-one").paused) == (True, False)
    screen(poller.snapshot, view, 80, 24, 1.0)
    assert view.place == 1
    act("up", view, poller)
    screen(poller.snapshot, view, 80, 24, 1.0)
    assert view.chosen == "a-new-one"


def test_dead_jobs_are_listed_requeued_and_deleted(app: App) -> None:
    store = app.store
    store.enqueue("q", [NewJob(f"{name}{n}", pack_row(name), given=True) for name in "ab" for n in range(3)])
    store.register("q", "w", 60_000)
    claims = store.claim("q", "w", 10, 0).claims
    error = pack_error("ValueError", "no 7", attempt=1, at_ms=1)
    store.acknowledge("q", "w", [Buried(claim, "buried", error) for claim in claims])
    poller = Poller(app.store, app.settings.store_url, 1.0, lambda: None)
    poller.poll()
    view = View()

    def run_actions() -> None:
        while not poller._actions.empty():
            action = poller._actions.get()
            assert action is not None
            poller._do(action)

    act("d", view, poller)
    assert view.page == "dead"
    assert view.dead is not None
    poller.poll()
    assert [errors.count for errors in view.dead.groups] == [3, 3]
    first = view.dead.groups[0].newest.job
    act("r", view, poller)
    assert view.question == f"Requeue 3 dead jobs of {first} in q?"
    act("n", view, poller)
    run_actions()
    assert store.stats("q").counts["dead"] == 6
    act("r", view, poller)
    act("y", view, poller)
    run_actions()
    assert (store.stats("q").counts["pending"], store.stats("q").counts["dead"]) == (3, 3)
    assert poller.snapshot.message == f"requeued 3 of {first}"
    act("enter", view, poller)
    assert view.page == "error"
    act("x", view, poller)
    act("y", view, poller)
    run_actions()
    assert store.stats("q").counts["dead"] == 0
    act("esc", view, poller)
    assert (view.page, view.dead) == ("main", None)
    act("p", view, poller)
    run_actions()
    assert store.stats("q").paused


def test_a_broken_queue_is_not_shown_as_an_outage(redis_server, prefix):
    with App(redis_server.url, prefix=prefix, fallback=None) as app:
        for queue in ("broken", "good"):
            app.enqueue("work", queue=queue, delay=3600)
        key = f"{prefix}:{{broken}}:pending"
        redis_server.client.set(key, "x")
        poller = Poller(app.store, redis_server.url, 1.0, lambda: None)
        poller.poll()
    assert poller.snapshot.down_since is None
    assert key in poller.snapshot.message
    assert poller.snapshot.queues["good"].stats.counts["delayed"] == 1


def test_slots_of_two_dedicated_queues_fit_in_80_columns() -> None:
    current = snapshot(3, 8)
    current.masters[0]["workers"] += [worker(8, dedicated="mail"), worker(9, dedicated="webhooks", concurrency=200)]
    lines = [line.plain.rstrip() for line in screen(current, View(), 80, 24, 1.0)]
    assert "10 workers on 1 host, busy: main workers 8 of 8, mail 1 of 1, webhooks 1 of 200" in lines


@pytest.mark.parametrize(
    ("by_socket", "title"),
    [
        (False, "workers unknown, because the list of pools cannot be read"),
        (True, "no workers, from the control socket"),
    ],
)
def test_workers_are_unknown_if_neither_the_store_nor_the_socket_lists_them(by_socket, title):
    current = snapshot(1, 0)
    current.unread[POOLS], current.by_socket = QueueUnavailable("The node is down."), by_socket
    assert title in [line.plain.rstrip() for line in screen(current, View(), 80, 24, 3.0)]
