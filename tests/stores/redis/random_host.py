"""A producer, a worker, a master and an operator in one, whose calls depend on a seed."""

from collections import defaultdict
from random import Random

from batchq import App
from batchq.core.formats.states import ResultCode
from batchq.core.storage.gates import Admission, LimiterSpec
from batchq.job import Buried, Completed, Released, Retried

#: The options of each queue's jobs. They take different paths through a claim.
QUEUES = {
    "plain": [{}],
    "prioritized": [{}, {"priority": 5}, {"priority": -5}, {"delay": 3600}],
    "ordered": [{}, {"group": "g"}, {"sequence": "s"}],
    "limited": [{}],
    "dying": [{}],
}
ONE_AT_A_TIME = (LimiterSpec("c:one", limit=1),)


class Host:
    def __init__(self, url, prefix, name):
        self.app = App(url, prefix=prefix, fallback=False)
        self._store = self.app.store
        self._name = name
        self._held = defaultdict(list)
        self._store.register_all(list(QUEUES), name, 3_600_000)

    def call(self, queue, seed):
        """Make one call, and return its name. Without a seed, claim one job, as a notified worker does."""
        if seed is None:
            self._claim(queue, 1)
            return "claim"
        rng = Random(seed)
        weights = {self.enqueue: 3, self.prefetch: 2, self.finish: 7, self.run_hook: 1, self.pause: 1, self.promote: 1}
        [action] = rng.choices(list(weights), list(weights.values()))
        action(queue, rng)
        return action.__name__

    def enqueue(self, queue, rng):
        for _ in range(rng.choice((1, 1, 3))):
            self.app.enqueue("work", queue=queue, **rng.choice(QUEUES[queue]))

    def prefetch(self, queue, rng):
        self._claim(queue, rng.choice((1, 2, 8)))

    def _claim(self, queue, want):
        claims = self._store.claim(queue, self._name, want, len(self._held[queue])).claims
        if claims and queue == "limited":
            codes = self._store.admit(queue, self._name, [Admission(claim, ONE_AT_A_TIME) for claim in claims])
            claims = [claim for claim, code in zip(claims, codes, strict=True) if code is ResultCode.OK]
        self._held[queue] += claims

    def finish(self, queue, rng):
        if not self._held[queue]:
            return
        claim = self._held[queue].pop(0)
        outcomes = [Completed(claim)] * 3 + [Released(claim), Retried(claim, 0, 99, b"{}")]
        if queue == "dying":
            outcomes += [Buried(claim, "buried", b"{}")] * 4
        self._store.exchange(queue, self._name, [rng.choice(outcomes)], 0, 0, on_dead=True)

    def run_hook(self, queue, rng):
        if call := self._store.next_dead_call(queue, self._name):
            self._store.next_dead_call(queue, self._name, call.job_id, take=False)

    def pause(self, queue, rng):
        """A worker's claim finds nothing meanwhile."""
        self._store.pause(queue)
        self._claim(queue, 1)
        self._store.resume(queue)

    def promote(self, queue, rng):
        self._store.promote(queue)
