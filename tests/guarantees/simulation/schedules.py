"""Stored schedules. Promise: each due tick is enqueued once, and a change that has returned stays in force."""

from dataclasses import dataclass, field
from math import inf

from batchq import State, StoreError
from tests.guarantees.simulation.world import Part

#: No worker serves these queues, so every run stays there until it has been examined.
QUEUES = ("ticks-a", "ticks-b")
NAMES = ("s1", "s2")
#: Without a notification, a master notices a new schedule within the first time, and a change within the second.
NOTICE_NEW_MS, NOTICE_CHANGE_MS = 5001, 1001


@dataclass
class Known:
    """What callers know about one name."""

    #: The versions that may be in force, each with its interval. The key None means that there is no schedule.
    versions: dict = field(default_factory=lambda: {None: 0})
    #: Since when the only version has been in force.
    since_ms: int = 0
    #: Since when the name has certainly had a schedule.
    exists_ms: float = inf
    ticks: set = field(default_factory=set)


class Schedules(Part):
    must_happen = ("schedule saved", "schedule deleted", "tick")

    def start(self):
        self._known = {name: Known() for name in NAMES}
        self._queues, self._version = {}, 0
        self._owed_at_edits = {}
        self._is_used = self._has_lost_data = False

    def actions(self):
        return {self.save: 3, self.delete: 1}

    def save(self, queue=None):
        world, name = self.world, self.rng.choice(NAMES)
        queue = queue or self.rng.choice(QUEUES)
        self._version += 1
        every_ms, call = self.rng.choice((1000, 2000, 5000)), world.other_client.call("tick").options(queue=queue)
        event = "schedule saved" if self._queues.get(name, queue) == queue else "schedule moved"
        self._queues[name] = queue

        def save():
            world.other_client.save_schedule(call, name=name, every=every_ms / 1000, args=[name, self._version])

        self._change(event, name, {self._version: every_ms}, save)

    def delete(self):
        name = self.rng.choice(NAMES)
        self._queues.pop(name, None)
        self._change("schedule deleted", name, {None: 0}, lambda: self.world.other_client.delete_schedule(name))

    def _change(self, event, name, version, call):
        world, known = self.world, self._known[name]
        self._is_used = True
        self._read_runs()
        owed_ms = None if None in version else self._owed_ms(known)
        known.versions |= version
        if None in version:
            known.exists_ms = inf
        try:
            call()
        except StoreError:
            world.log("schedule change fails", f"{name} {version}")
            return
        world.log(event, f"{name} {version}")
        self._read_runs()
        if owed_ms is not None:
            world.log("tick due at an edit")
            self._owed_at_edits[name] = owed_ms
        elif None in version:
            self._owed_at_edits.pop(name, None)
        known.versions, known.since_ms = version, world.now_ms
        if None not in version:
            known.exists_ms = min(known.exists_ms, world.now_ms)

    def _owed_ms(self, known):
        """Return the newest due tick, if it is certain that there is one and that it has not been enqueued."""
        if len(known.versions) > 1 or None in known.versions or self._has_lost_data:
            return None
        [every_ms] = known.versions.values()
        tick_ms = self.world.now_ms // every_ms * every_ms
        return tick_ms if tick_ms > known.since_ms and tick_ms not in known.ticks else None

    def _read_runs(self):
        world = self.world
        for queue in QUEUES:
            if jobs := list(world.operator.jobs(state="pending", queue=queue)):
                world.operator.store.purge(queue, State.PENDING, [job.id for job in jobs])
            for job in jobs:
                (name, version), tick_ms = job.args, int(job.id.rpartition("@")[2])
                known = self._known[name]
                world.log("tick", f"{job.id} {version} in {queue}")
                if not self._has_lost_data:
                    world.check(version in known.versions, "a replaced or deleted schedule has no ticks", job.id)
                    world.check(tick_ms not in known.ticks, "a tick is enqueued once", job.id)
                world.check(tick_ms <= world.now_ms, "no tick is early", job.id)
                known.ticks.add(tick_ms)

    def after_tick(self):
        if not self._is_used:
            return
        self._read_runs()
        now_ms = self.world.now_ms
        for name, known in self._known.items():
            if now_ms < max(known.exists_ms + NOTICE_NEW_MS, known.since_ms + NOTICE_CHANGE_MS):
                continue
            owed_ms = self._owed_ms(known)
            self.world.check(owed_ms in (None, now_ms), "a due tick is enqueued", name)
            # After a delay, a newer tick stands for it.
            if (owed_ms := self._owed_at_edits.pop(name, None)) and len(known.versions) == 1:
                has_run = max(known.ticks, default=0) >= owed_ms or self._has_lost_data
                self.world.check(has_run, "an edit skips no due tick", f"{name}@{owed_ms}")

    def on_data_loss(self, since_ms):
        self._has_lost_data = True

    def check_end(self):
        for name, known in self._known.items():
            one = self.world.operator.get_schedule(name)
            is_expected = (0 if one is None else one.every_ms) in known.versions.values() or self._has_lost_data
            self.world.check(is_expected, "a change of a schedule stays in force", name)
