"""Inspecting and managing jobs through App: stats, listing, cancel, requeue and purge."""

from datetime import timedelta
from typing import Any

import orjson
import pytest

from batchq.app import App
from batchq.core.formats.states import ResultCode, State, unaccounted
from batchq.core.util.clock import ManualClock
from batchq.errors import ConfigError, StoreUnavailable
from batchq.job import NewJob
from batchq.spool import drop
from tests.app.helpers import RecordingStore


def test_stats_have_the_documented_shape(app: App, deliver: Any, recorder: RecordingStore) -> None:
    deliver.enqueue("u")
    deliver.enqueue_in(60, "u")
    app.enqueue("other")
    app.pause("webhooks")
    recorder.publish("m", {"workers": [{"id": "w1", "host": "h", "pid": 1, "state": "idle"}]}, 1000)
    stats = app.stats()
    assert set(stats) == {"store", "queues", "workers", "spool"}
    assert set(stats["store"]) == {"url", "kind", "version", "up", "since_ms"}
    assert stats["store"]["up"] is True
    assert set(stats["spool"]) == {"path", "files", "jobs", "bad"}
    assert set(stats["queues"]) == {"default", "webhooks"}
    queue = stats["queues"]["webhooks"]
    assert set(queue) == {
        "paused",
        "counts",
        "totals",
        "oldest_pending_age_ms",
        "limited",
        "oldest_limited_age_ms",
        "lag_ms",
    }
    assert queue["paused"] is True
    assert queue["counts"] == {"pending": 1, "delayed": 1, "active": 0, "completed": 0, "dead": 0}
    assert unaccounted(queue["counts"], queue["totals"]) == 0
    assert stats["workers"] == [{"id": "w1", "host": "h", "pid": 1, "state": "idle"}]
    assert orjson.loads(orjson.dumps(stats)) == stats
    app.resume("webhooks")
    assert app.stats()["queues"]["webhooks"]["paused"] is False


def test_stats_raise_in_an_outage(app: App, recorder: RecordingStore) -> None:

    def unavailable() -> list[str]:
        raise StoreUnavailable("connection refused")

    recorder.queues = unavailable  # type: ignore[method-assign]
    with pytest.raises(StoreUnavailable, match="connection refused"):
        app.stats()


def test_stats_count_inbox_files_of_the_store_or_the_fallback_spool(tmp_path: Any) -> None:
    path = str(tmp_path / "spool")
    drop(path, [("default", NewJob("a", b'{"job":"h"}')), ("default", NewJob("b", b'{"job":"h"}'))])
    nothing = {"files": 0, "jobs": 0, "bad": 0}
    assert App("memory:", spool=path).stats()["spool"] == {"path": path, "files": 1, "jobs": 2, "bad": 0}
    with App(f"spool:{path}", spool="/elsewhere") as app:
        assert app.stats()["spool"]["path"] == path
    assert App("memory:", spool=f"{path}/none").stats()["spool"] == {"path": f"{path}/none", **nothing}
    (tmp_path / "file").write_text("")
    assert "error" in App("memory:", spool=str(tmp_path / "file" / "below")).stats()["spool"]


def test_jobs_filters_by_state_queue_and_handler_up_to_the_limit(app: App, deliver: Any) -> None:
    deliver.enqueue_many(("u", {"i": i}) for i in range(250))
    deliver.enqueue_in(60, "later")
    app.enqueue("other", queue="webhooks")
    app.enqueue("other")
    assert len(list(app.jobs())) == 253
    assert len(list(app.jobs(queue="webhooks", state="pending"))) == 251
    assert [job.queue for job in app.jobs(job="other")] == ["default", "webhooks"]
    assert [job.args for job in app.jobs(state=State.DELAYED)] == [["later"]]
    assert len(list(app.jobs(limit=120))) == 120
    assert len(list(app.jobs(job="deliver", limit=3))) == 3
    with pytest.raises(ConfigError, match="did you mean pending"):
        app.jobs(state="pendign")
    with pytest.raises(ConfigError, match="limit"):
        app.jobs(limit=0)


def test_jobs_continues_from_a_cursor(app: App, deliver: Any) -> None:
    deliver.enqueue_many(("u", {"i": i}) for i in range(25))
    seen: list[int] = []
    cursor = ""
    for _ in range(3):
        listing = app.jobs(queue="webhooks", state="pending", limit=10, cursor=cursor)
        seen += [job.args[1]["i"] for job in listing]
        cursor = listing.cursor
    assert seen == list(range(25))
    assert cursor == ""
    with pytest.raises(ConfigError, match="cursor"):
        app.jobs(cursor="x")


def test_get_cancel_and_requeue_search_all_queues(app: App, deliver: Any) -> None:
    first, second = deliver.enqueue("u"), app.enqueue("other")
    job = app.get(second.id)
    assert job is not None
    assert (job.queue, job.job) == ("default", "other")
    assert app.get(second.id, queue="webhooks") is None
    assert app.get("nothing") is None
    assert app.cancel(first.id) is ResultCode.CANCELLED
    assert app.cancel([second.id, "nothing"]) == [ResultCode.CANCELLED, ResultCode.UNKNOWN]
    assert app.cancel("nothing") is ResultCode.UNKNOWN
    assert app.requeue("nothing") is ResultCode.UNKNOWN
    assert app.requeue([]) == []


def test_requeue_gives_a_dead_job_new_attempts_and_refuses_a_pending_job() -> None:
    app = App("memory:")

    @app.job(max_attempts=1)
    def fail() -> None:
        raise OSError("no")

    with app.testing() as jobs:
        ref = fail.enqueue()
        assert app.requeue(ref.id) is ResultCode.REFUSED
        jobs.run_pending()
        assert ref.status() is State.DEAD
        assert app.requeue(ref.id) is ResultCode.OK
        jobs.run_pending()
        job = app.get(ref.id)
        assert job is not None
        assert (job.state, job.attempts, job.attempt) == (State.DEAD, 2, 1)


def test_purge_removes_by_state_age_handler_and_queue(
    app: App, deliver: Any, manual_clock: ManualClock, recorder: RecordingStore
) -> None:
    deliver.enqueue_many(("u",) for _ in range(350))
    app.call("other").options(queue="webhooks").enqueue_many(() for _ in range(150))
    manual_clock.advance(60_000)
    deliver.enqueue_many(("young",) for _ in range(130))
    app.enqueue("deliver", ["u"], queue="elsewhere")
    assert app.purge(state="pending", older_than=30, job="deliver", queue="webhooks") == 350
    assert recorder.stats("webhooks").counts["pending"] == 280
    assert app.purge(state="pending", older_than=timedelta(minutes=2)) == 0
    assert app.purge(state="pending") == 281
    assert app.purge(state="dead") == 0
    for queue in ("webhooks", "elsewhere"):
        stats = recorder.stats(queue)
        assert unaccounted(stats.counts, stats.totals) == 0
    with pytest.raises(ConfigError):
        app.purge(state="active")
