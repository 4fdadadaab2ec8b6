"""Durable steps while workers, masters and Redis are killed: no saved step repeats, and no signal is lost."""

import os
import signal
from collections import defaultdict
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from batchq import App
from tests.support.rig import opened
from tests.support.servers import Server, flavours

#: A step returns the token of its attempt, so that a job's result says which run of each step was saved.
APP = """
import asyncio


def work(kind):
    note(kind)
    time.sleep(0.002)
    return current_job().token


async def awork(kind):
    note(kind)
    await asyncio.sleep(0.002)
    return current_job().token


@app.job(result=True, max_attempts=1000, backoff=fixed(0.02), threads=True)
def blocking():
    job, tokens, values = current_job(), {}, []
    for kind, later in ("ab", "cd", "ef"):
        tokens[kind] = job.step("first", work, kind)
        job.sleep("pause", 0.05)
        tokens[later] = job.step("second", work, later)
        values.append(job.wait_for("go"))
    return [tokens, values]


@app.job(result=True, max_attempts=1000, backoff=fixed(0.02))
async def gathering():
    job, tokens, values = current_job(), {}, []
    for kinds in ("ab", "cd", "ef"):
        steps = [job.astep("work", awork, kind) for kind in kinds]
        value, _, *saved = await asyncio.gather(job.await_for("go"), job.asleep("pause", 0.05), *steps)
        tokens.update(zip(kinds, saved))
        values.append(value)
    return [tokens, values]
"""

OPTIONS = ("--lease", "2s", "--max-crashes", "1000", "--max-lost", "1000")


@pytest.fixture
def deployment(tmp_path, prefix, starts_processes):
    with ExitStack() as stack:
        # Redis keeps what it has written when its process is killed, so it needs no sync.
        server = Server(flavours()[0], "--appendonly", "yes", "--appendfsync", "no")
        stack.callback(server.stop)
        rig = stack.enter_context(opened(tmp_path, "redis", server.url, prefix))
        rig.app(APP)
        yield rig, server, stack.enter_context(App(server.url, prefix=prefix, fallback=None))


@pytest.mark.parametrize("jobs", [60, pytest.param(1000, marks=pytest.mark.chaos)])
def test_saved_steps_do_not_repeat_and_signals_arrive_once_in_order(deployment, rng, jobs):
    rig, server, app = deployment
    # One pool runs a job at a time in each worker, and the other uses threads and tasks.
    starts = [partial(rig.start, *OPTIONS, n=2), partial(rig.start, *OPTIONS, "--concurrency", "8")]
    pools = [start() for start in starts]

    def kill_workers():
        for pool in pools:
            with suppress(ProcessLookupError, IndexError):
                os.kill(rng.choice(pool.workers()), signal.SIGKILL)

    def kill_master():
        pools[number := rng.randrange(2)].stop(signal.SIGKILL)
        pools[number] = starts[number](ready=False)

    def restart_redis():
        server.kill()
        server.start()

    def wait_for_steps(count):
        rig.until(lambda: len(rig.ledger.entries()) >= count, f"{count} steps have run", within=max(60, jobs))

    refs = [app.enqueue(rng.choice(("blocking", "gathering"))) for _ in range(jobs)]
    for value, fault in enumerate(rng.sample((kill_workers, kill_master, restart_redis), 3)):
        for number, ref in enumerate(rng.sample(refs, jobs)):
            ref.signal("go", value, idempotency_key=f"round {value}")
            assert not ref.signal("go", "a repeat", idempotency_key="round 0")
            if number == jobs // 2:
                fault()
            elif number % 100 == 15:
                kill_workers()
        # Some jobs are then waiting for the next signal, and others get it early.
        wait_for_steps(2 * jobs * value + jobs)

    results = {ref.id: ref.result(timeout=600) for ref in refs}
    runs = defaultdict(list)
    for entry in rig.ledger.entries():
        runs[entry.job, entry.kind].append(entry.token)
    for job_id, (tokens, values) in results.items():
        assert values == [0, 1, 2]
        assert tokens == {kind: max(runs[job_id, kind]) for kind in "abcdef"}, "a step ran after it was saved"
        saved = [step.value for step in app.steps(job_id).steps if step.key.kind == "step"]
        assert sorted(saved) == sorted(tokens.values()), "a replay did not return the value that was saved first"
    assert all(len(tokens) == len(set(tokens)) for tokens in runs.values())
    repeats = sum(map(len, runs.values())) - 6 * jobs
    print(f"{repeats} steps were interrupted and ran again")
    totals = rig.stats().totals
    assert [totals[name] for name in ("enqueued", "completed", "dead")] == [jobs, jobs, 0]
