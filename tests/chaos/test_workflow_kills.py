"""Random workflows while workers and masters are killed: none hangs, and no step is enqueued twice."""

import os
import signal
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from batchq import App
from tests.support.cluster import queues_apart
from tests.support.pools import url_of
from tests.support.rig import opened
from tests.support.servers import flavours
from tests.support.topology import Cluster
from tests.support.waiting import let_pass

APP = """
@app.job(max_attempts=1000, backoff=fixed(0.02))
def node(n, inputs, added=0, queue=None):
    flow = app.current_workflow()
    parts = [flow.add(node.options(queue=queue), 1, []) for _ in range(added)]
    if n % 7 == 0 and current_job().attempt == 1:
        raise ValueError("the first attempt fails")
    value = n + sum(place * one for place, one in enumerate(inputs, 1))
    return flow.add(node.options(queue=queue), value, parts) if added else value
"""


@pytest.fixture(params=["spool", flavours()[0], "cluster"])
def deployment(request, tmp_path, prefix, servers, starts_processes):
    """A rig and three queues, which are on different nodes of a cluster."""
    with ExitStack() as stack:
        if request.param == "cluster":
            cluster = Cluster(flavours()[0])
            stack.callback(cluster.stop)
            kind, url, queues = "redis", cluster.url, queues_apart(cluster, prefix)
        else:
            kind, url, queues = request.param, url_of(request.param, tmp_path, servers), ["a", "b", "c"]
        rig = stack.enter_context(opened(tmp_path, kind, url, prefix))
        rig.app(APP)
        yield rig, stack.enter_context(App(url, prefix=prefix, fallback=None)), queues


def submit_random(app, queues, rng):
    """Submit a diamond across the queues, followed by random steps. Return it, its results and its number of jobs."""
    graph = [[], [0], [0], [2, 1]]
    graph += [rng.sample(range(n), rng.randint(0, 3)) for n in range(4, rng.randint(4, 14))]
    steps, values, jobs, offset = [], [], 0, rng.randrange(3)
    with app.workflow() as flow:
        for index, parents in enumerate(graph):
            n, added = rng.randrange(100), rng.choice([0] * 9 + [1, 3])
            call = app.call("node").options(queue=queues[(index + offset) % 3])
            steps.append(flow.add(call, n, [steps[one] for one in parents], added, rng.choice(queues)))
            values.append(n + sum(place * values[one] for place, one in enumerate(parents, 1)) + sum(range(added + 1)))
            jobs += 1 + added + bool(added)
    return flow, dict(zip(steps, values, strict=True)), jobs


@pytest.mark.slow_variants("spool|cluster")
@pytest.mark.parametrize(("rounds", "graphs"), [(2, 15), pytest.param(20, 50, marks=pytest.mark.chaos)])
def test_random_workflows_complete_each_step_once_despite_kills(deployment, rng, rounds, graphs):
    rig, app, queues = deployment
    options = ("-q", ",".join(queues), "--lease", "3s", "--max-crashes", "1000", "--max-lost", "1000")
    start = partial(rig.start, *options, n=2, queue=queues[0])
    pools, submitted = [start(), start()], []

    def total(name):
        return sum(rig.stats(queue).totals[name] for queue in queues)

    for number in range(rounds):
        # Pause, so that all these workflows are in progress at the kill.
        for queue in queues:
            app.pause(queue)
        submitted += [submit_random(app, queues, rng) for _ in range(graphs)]
        target = total("completed") + rng.randrange(1, 4 * graphs)
        victims = [rng.choice(pool.registered(queues[0]) or [0]) for pool in pools]
        for queue in queues:
            app.resume(queue)
        rig.until(lambda target=target: total("completed") >= target, "some steps have completed")
        if number % 2:
            pools.pop(rng.randrange(2)).stop(signal.SIGKILL)
            pools.append(start())
        else:
            for pid in filter(None, victims):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    # A backlog may take any time, but it must keep shrinking.
    expected = sum(jobs for _, _, jobs in submitted)
    while (done := total("completed")) < expected:
        let_pass(0.2)
        rig.until(lambda done=done: total("completed") > done, f"more than {done} of {expected} steps have completed")
    for flow, results, jobs in submitted:
        assert flow.wait(90).total == jobs
        assert {step: step.result(0) for step in results} == results
    assert total("enqueued") == total("completed") == expected
    rig.until(
        lambda: not any(any(rig.store.workflows().poll(queue)) for queue in queues), "all workflow events are processed"
    )
