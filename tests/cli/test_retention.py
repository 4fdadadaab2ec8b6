"""The data that remains in the store after the retention options of `batchq start` expire."""

import pytest

from tests.cli.apps import POOL_APP
from tests.support.pool_commands import app_on, call, key, server_of
from tests.support.rig import Rig


@pytest.mark.parametrize(("rounds", "size"), [(1, 200), pytest.param(5, 20_000, marks=pytest.mark.slow)])
def test_only_dead_jobs_and_counters_remain_after_retention(rig: Rig, rounds: int, size: int) -> None:
    rig.app(POOL_APP)
    options = ("--result-keep", "500ms", "--remember", "500ms")
    used: list[int] = []
    for turn in range(1, rounds + 1):
        with app_on(rig) as app:
            mixed = app.call("mixed")
            mixed.enqueue_many([(n,) for n in range(0, size, 3)], job_id=lambda item: f"id-{turn}-{item[0]}")  # noqa: B023
            mixed.enqueue_many((n,) for n in range(size) if n % 3)
        cancelled = rig.enqueue_many("work", [()] * (size // 100), delay_ms=3_600_000)
        call(rig, "cancel", *cancelled).ended(0)
        rig.run_burst(*options, n=2, within=200)
        dead = turn * size // 100
        assert rig.stats().counts["dead"] == dead
        over_ms = rig.store.now_ms() + 600
        rig.until(lambda: rig.store.now_ms() > over_ms, "results and ids have expired")  # noqa: B023
        # A burst would exit before it has deleted this many results.
        pool = rig.start(*options)
        rig.until(lambda: rig.stats().counts["completed"] == 0, "the results are deleted")
        assert pool.stop() == 0
        assert rig.stats().counts["dead"] == dead
        if rig.kind != "spool":
            # Shared tracebacks go in the sweep after the last result, which a stop does not wait for.
            rig.store.promote("default")
            assert_only_dead_jobs_remain(rig, dead)
            # The history grows up to a limit of its own.
            history = server_of(rig).memory_usage(key(rig, "runs"), samples=0) or 0
            used.append(int(server_of(rig).info("memory")["used_memory"]) - history)
    # A dead job, its error and its traceback.
    assert all(later - used[0] < (size // 100) * rounds * 4096 + (1 << 20) for later in used), used


def assert_only_dead_jobs_remain(rig: Rig, dead: int) -> None:
    """Check that Redis holds job data only for dead jobs, and that only the documented keys have no expiry."""
    client = server_of(rig)
    left = {name.decode().removeprefix(f"{rig.prefix}:"): client.pttl(name) for name in client.keys(f"{rig.prefix}:*")}
    lasting = {name for name, ttl in left.items() if ttl == -1}
    assert lasting <= {
        "queues",
        "masters",
        *(
            f"{{default}}:{name}"
            for name in ("meta", "rows", "attempts", "notes", "dead", "wake", "timer", "leases", "given", "history")
        ),
        *(f"{{default}}:{name}" for name in ("runs", "run_names", "run_sizes", "run_gaps")),
    }, left
    assert all(client.hlen(key(rig, name)) == dead for name in ("rows", "attempts"))
    assert set(client.hkeys(key(rig, "notes"))) <= set(client.hkeys(key(rig, "rows")))
    # Only idempotency keys and the masters' published status expire. No job depends on them.
    assert all(":mark:" in name or name.startswith("master:") for name, ttl in left.items() if ttl != -1), left
