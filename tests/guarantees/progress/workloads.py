"""Seeded workloads. The handlers `send` and `fetch` have limits, and `other` shares their queue."""

import random
from dataclasses import dataclass, field

from batchq import Breaker, Limit

SECOND, MINUTE, HOUR = 1000, 60_000, 3_600_000


@dataclass(frozen=True, eq=False)
class Job:
    id: str
    handler: str
    enqueued_ms: int
    duration_ms: int
    key: int = 0
    cost: int = 1
    priority: int = 0
    group: str = ""


@dataclass
class Workload:
    length_ms: int
    workers: int
    #: The limits of each handler, and of "queue". Their functions take a `Job`.
    limits: dict
    jobs: list = field(default_factory=list)
    #: When each of these jobs is cancelled, if it is waiting.
    cancellations: dict = field(default_factory=dict)
    worker_starts_ms: list = field(default_factory=list)
    #: The times at which the jobs of `send` with the key 0 fail.
    outage: range = range(0)
    deployed_ms: int | None = None
    deployed_limits: dict = field(default_factory=dict)

    def limits_at(self, now_ms):
        is_deployed = self.deployed_ms is not None and now_ms >= self.deployed_ms
        return self.deployed_limits if is_deployed else self.limits

    def fails(self, job, now_ms):
        return job.handler == "send" and job.key == 0 and now_ms in self.outage


def key_of(job):
    return job.key


def cost_of(job):
    return job.cost


LIMITS = [
    [Limit("2/m")],
    [Limit("4/10m")],
    [Limit("3/m", limit=1)],
    [Limit("1/m", key=key_of)],
    [Limit("4/h", key=key_of)],
    [Limit(limit=1)],
    [Limit(limit=1, key=key_of)],
    [Limit("8/m", cost=cost_of)],
    [Limit("10/20m", key=key_of, cost=cost_of)],
    [Limit(limit=2, name="all"), Limit("1/2m", key=key_of)],
    [Limit(limit=1, key=key_of, breaker=Breaker(2, 10))],
]
QUEUE_LIMITS = [Limit(limit=2), Limit("8/m"), Limit("30/m", cost=cost_of)]
#: Limits before and after a deployment that raises, removes, splits, renames or lowers them.
CHANGES = [
    ([Limit("2/h")], [Limit("3/m")]),
    ([Limit("1/d", key=key_of)], [Limit("1/m", key=key_of)]),
    ([Limit("5/d", cost=cost_of)], [Limit("9/m", cost=cost_of)]),
    ([Limit("2/d")], []),
    ([Limit("2/d")], [Limit("1/m", key=key_of)]),
    ([Limit("1/d", key=key_of)], [Limit("3/m", name="all")]),
    ([Limit("4/10m")], [Limit("2/10m")]),
]


def draw_workload(seed):
    """Return three hours with two busy periods. Quiet time costs little to simulate."""
    rng = random.Random(seed)
    load = Workload(3 * HOUR, 3, {"send": rng.choice(LIMITS), "fetch": rng.choice(LIMITS)})
    if rng.random() < 0.3:
        load.limits["queue"] = [rng.choice(QUEUE_LIMITS)]
    busy_ms = [rng.randrange(5 * MINUTE), rng.randrange(HOUR, 2 * HOUR)]
    load.worker_starts_ms = rng.sample(range(load.length_ms), rng.choice([0, 2, 8]))
    if rng.random() < 0.5:
        load.limits["fetch"], changed = rng.choice(CHANGES)
        load.deployed_limits = load.limits | {"fetch": changed}
        load.deployed_ms = busy_ms[0] + rng.randrange(2 * MINUTE, 30 * MINUTE)
        load.worker_starts_ms.append(load.deployed_ms)
    if load.limits["send"][0].breaker:
        load.outage = range(busy_ms[0], busy_ms[0] + 3 * MINUTE)
    _draw_jobs(rng, load, busy_ms)
    for job in rng.sample(load.jobs, rng.choice([0, 10, 30])):
        load.cancellations[job] = job.enqueued_ms + rng.randint(1, 10 * MINUTE)
    return load


def _draw_jobs(rng, load, busy_ms):
    priorities = rng.choice([[0], [0, 0, 0, 0, 5, -5]])
    groups = rng.choice([[""], ["", "red", "blue"]])
    keys = rng.choice([2, 4])

    def add(handler, count, start_ms, spread_ms, longest_ms):
        for _ in range(count):
            job = Job(
                id=str(len(load.jobs)),
                handler=handler,
                enqueued_ms=start_ms + rng.randrange(spread_ms),
                duration_ms=rng.randint(longest_ms // 2, longest_ms),
                key=int(keys * rng.random() ** 2),
                cost=rng.choice([1, 1, 2, 5]),
                priority=rng.choice(priorities),
                group=rng.choice(groups),
            )
            load.jobs.append(job)

    for start_ms, limited, backlog in zip(busy_ms, (30, 12), (110, 15), strict=True):
        for handler in ("send", "fetch"):
            add(handler, limited, start_ms, rng.choice([SECOND, SECOND, 10 * MINUTE]), rng.choice([200, 15 * SECOND]))
        add("other", backlog, start_ms + SECOND, SECOND, 30 * SECOND)
