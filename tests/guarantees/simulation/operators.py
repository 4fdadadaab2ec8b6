"""Operators. Promise: an action changes exactly the jobs that its filter matched when it began."""

from collections import Counter

from batchq import ResultCode, Selection, State
from batchq.cli.filters import JobFilterOptions
from tests.guarantees.simulation.calls import QUEUES
from tests.guarantees.simulation.world import Part

UNFINISHED = ("pending", "delayed", "active")


class Operators(Part):
    must_happen = ("requeued",)

    def __init__(self, world):
        super().__init__(world)
        #: None if Redis may have lost the last change.
        self._is_paused = {}
        #: The queues whose dead jobs are all requeued after the last fault.
        self._to_requeue = [queue for queue in QUEUES if world.chance(0.5)]

    def actions(self):
        return {self.cancel: 1, self.purge: 1, self.requeue: 1.5, self.correct: 0.5, self.pause: 0.7, self.resume: 1.5}

    # -- pausing

    def pause(self):
        self._set_paused(self.rng.choice(self.world.queues), is_paused=True)

    def resume(self):
        for queue in filter(self.may_be_paused, self.world.queues):
            self._set_paused(queue, is_paused=False)

    def _set_paused(self, queue, *, is_paused):
        operator = self.world.operator
        (operator.pause if is_paused else operator.resume)(queue)
        self._is_paused[queue] = is_paused
        self.world.log("paused" if is_paused else "resumed", queue)

    def may_be_paused(self, queue):
        return self._is_paused.get(queue, False) is not False

    def on_start(self, run):
        self.world.check(not self._is_paused.get(run.call.queue), "a paused queue starts no job", f"{run.call} started")

    def on_data_loss(self, since_ms):
        self._is_paused = dict.fromkeys(self._is_paused)

    # -- filters

    def _call_of(self, job):
        return self.world.calls[job.args[0]] if job.job.startswith("h") else None

    def _list(self, queue, states):
        return {job.id: job for state in states for job in self.world.operator.jobs(queue=queue, state=state)}

    def _draw_filter(self):
        """Return a selection, and a function that says from the calls alone whether a job matches it."""
        rng, world = self.rng, self.world
        handler, key, group, sequence = rng.choice(world.handlers).name, rng.choice(world.keys), "g", "s"

        def by_call(matches):
            return lambda job: (call := self._call_of(job)) is not None and matches(call, job)

        return rng.choice(
            [
                (Selection(), lambda job: True),
                (Selection(job=handler), lambda job: job.job == handler),
                (Selection(argument=f"key={key}"), by_call(lambda call, job: call.key == key)),
                (Selection(argument=f"1={key}"), by_call(lambda call, job: call.key == key)),
                (Selection(job_group=group), lambda job: job.group == group),
                (Selection(sequence=sequence), by_call(lambda call, job: call.option("sequence") == sequence)),
                (Selection(error="ValueError"), lambda job: bool(job.errors) and job.errors[0]["kind"] == "ValueError"),
            ]
        )

    def cancel(self):
        self._by_filter("cancel", self.rng.choice([UNFINISHED, *([state] for state in UNFINISHED)]))

    def purge(self):
        self._by_filter("purge", [self.rng.choice(("pending", "delayed", "dead"))])

    def requeue(self):
        self._by_filter("requeue", ["dead"])

    def _by_filter(self, action, states, queue=None):
        """Do what the command does after it has read its options. With `queue`, change all its jobs."""
        world = self.world
        selection, matches = (Selection(), lambda job: True) if queue else self._draw_filter()
        queue = queue or self.rng.choice(world.queues)
        if world.backend.is_full and action == "requeue":
            return
        world.advance(1)
        listed = ("dead",) if action == "requeue" else {*UNFINISHED, *states}
        before = self._list(queue, sorted(listed))
        if not before:
            return
        world.log(action, f"{'/'.join(states)} jobs{selection} in {queue}")
        # The simulated pools have no history, and on the memory store they share this handle.
        world.operator.store.history_level = lambda handler: "full"
        recorded = self._recorded(queue)
        JobFilterOptions(queue, selection).apply(world.operator, action, states, yes=True)
        after = self._list(queue, sorted(listed))
        changed = [job for job in before.values() if job.id not in after or after[job.id].cancel != job.cancel]
        for job in before.values():
            is_match, name = job.state in states and matches(job), self._call_of(job) or job.job
            if is_match and action == "cancel" and job.job in ("parent", "trip", "leg") and job not in changed:
                # A durable job stays as it is until it has compensated.
                changed.append(job)
            if job in changed:
                world.check(is_match, f"{action} changes only matches", f"{name} was {job.state}")
            elif is_match and not (job.cancel or (action == "requeue" and self._may_be_refused(job))):
                kind = "argument" if selection.argument else "other"
                world.check(False, f"{action} changes every match ({kind} filter)", f"{name} is still {job.state}")
        if action == "requeue":
            self.note_requeued(changed)
        else:
            self._check_recorded(changed, before, self._recorded(queue) - recorded)
            self.note_removed(changed, "cancelled" if action == "cancel" else "purged")

    def _recorded(self, queue):
        return Counter(run.job_id for run in self.world.operator.runs(queue=queue, removals=True, limit=100_000))

    def _check_recorded(self, changed, before, added):
        expected = Counter(() if self.world.backend.is_full else (job.id for job in changed))
        # A running job can be asked to stop again.
        added -= Counter(job.id for job in before.values() if job.cancel and job not in changed)
        self.world.check(added == expected, "each removal leaves one run", f"{added} instead of {expected}")

    def _may_be_refused(self, job):
        """Another job may hold its unique key. If that job waits behind it in a halted sequence, it must resume."""
        if not (job.unique and job.halt_on_dead):
            return bool(job.unique)
        others = self._list(job.queue, UNFINISHED).values()
        return any((one.job, one.unique) == (job.job, job.unique) and one.sequence != job.sequence for one in others)

    def note_removed(self, jobs, event):
        for job in jobs:
            self.world.removed_ids.add(job.id)
            self.world.tell("on_removal", job.queue)
            self.world.log(event, self._call_of(job) or job.job)
            if call := self._call_of(job):
                call.is_removed, call.changed_ms = True, self.world.now_ms

    def note_requeued(self, jobs, event="requeued"):
        calls, now_ms = [call for call in map(self._call_of, jobs) if call], self.world.now_ms
        for call in calls:
            call.was_stored = True
        self.world.tell("on_requeue", calls)
        for call in calls:
            self.world.log(event, call)
            call.ended, call.is_removed = None, False
            call.requeued_ms = call.changed_ms = call.due_by_ms = now_ms

    def correct(self):
        """Requeue one job, with its arguments passed the other way."""
        dead = list(self._list(self.rng.choice(self.world.queues), ["dead"]).values())
        if dead and not self.world.backend.is_full and (call := self._call_of(job := self.rng.choice(dead))):
            self.world.advance(1)
            call.by_keyword = not call.by_keyword
            edit = {"args": call.args, "kwargs": call.kwargs, "steps": "keep" if job.has_steps else None}
            if self.world.operator.requeue(job.id, queue=job.queue, **edit) is ResultCode.OK:
                self.note_requeued([job], "corrected")

    def recover(self):
        """Resume the queues, and requeue or purge the jobs that halt sequences."""
        self.resume()
        while self._to_requeue:
            self._by_filter("requeue", ["dead"], self._to_requeue.pop())
        operator = self.world.operator
        if not any(call.option("halt_on_dead") for call in self.world.calls):
            return
        for job in [job for job in operator.jobs(state="dead") if job.halt_on_dead]:
            self.world.advance(1)
            # A job that costs more than its whole rate would halt its sequence again.
            code = None if job.reason == "too_costly" else operator.requeue(job.id, queue=job.queue)
            can_resume = code in (None, ResultCode.OK) or self._may_be_refused(job)
            self.world.check(can_resume, "a halted sequence can resume", f"{self._call_of(job)}: {code}")
            if code is ResultCode.OK:
                self.note_requeued([job])
            else:
                # A search ignores case, so it can match the id of another job too.
                operator.store.purge(job.queue, State.DEAD, [job.id])
                self.note_removed([job], "purged")
