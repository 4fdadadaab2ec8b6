"""The part of `insert` that applies unique keys, debounce, deadlines, groups and sequences to new jobs."""

from collections.abc import Sequence

from batchq.core.formats.record import PolicyRow, stamp_row, summarize
from batchq.core.formats.states import State
from batchq.core.util.clock import MAX_FIRE_MS, fire_ms
from batchq.job import NewJob
from batchq.spool.engine import deadlines, delayed, groups, permits, records, sequences, unique
from batchq.spool.engine.database import QueueTransaction
from batchq.spool.engine.unique import Taker


class Policies:
    """The policies of one call. `plan` takes each new job in order, and `apply` runs after the jobs are stored."""

    def __init__(self, tx: QueueTransaction, jobs: Sequence[NewJob], called_us: int) -> None:
        self._tx, self._called_us = tx, called_us
        # The first job with an id is the one that is planned.
        self._policies = {job.id: PolicyRow.parse(job.row) for job in reversed(jobs)}
        self._takers = unique.takers(tx, {key for row in self._policies.values() if row and (key := row.key)})
        self._taken: dict[str, str] = {}
        self._replacements: list[tuple[str, PolicyRow, int]] = []
        self._groups: dict[str, tuple[str, int]] = {}
        self._members: dict[str, sequences.NewMember] = {}
        self._sequences: set[str] = set()
        #: The number of new jobs that wait for their sequence.
        self.blocked = 0
        #: Maps each duplicate to the job that does its work.
        self.holders: dict[str, str] = {}

    def plan(self, job: NewJob, due_ms: int | None) -> bytes:
        """Return the row to store, or empty bytes if the job is a duplicate."""
        policy, row, called_us = self._policies.get(job.id), job.row, self._called_us
        if policy is None:
            return row
        if job.carried is None and ("ttl" in policy.fields or "debounce" in policy.fields):
            called_us = self._add_times(policy)
            row = policy.pack()
        key = policy.key
        # A job that will expire before it is due neither takes a key nor changes another job.
        if key and not policy.is_overdue(due_ms or self._tx.now):
            taker = self._takers.get(key)
            if job.carried is None and (holder := self._find_holder(job.id, policy, taker, called_us, due_ms)):
                self.holders[job.id] = holder
                return b""
            if job.carried is None or taker is None:
                self._taken[key] = job.id
                self._takers[key] = Taker(job.id, policy.fields.get("called"), holds_key=True, is_replaceable=True)
        if key and "debounce" in policy.fields and self._taken.get(key) != job.id:
            unique.add_keyless(self._tx, job.id)
        if policy.expires:
            deadlines.report_at(self._tx, job.id, policy.deadline_ms)
        return row

    def plan_order(self, job_id: str, due_ms: int) -> bool:
        """Plan the group and sequence of a job that will be stored. Return whether its sequence blocks it."""
        fields = policy.fields if (policy := self._policies.get(job_id)) else {}
        if "group" in fields:
            self._groups[job_id] = fields["group"], fields.get("weight", 1)
        if (name := fields.get("sequence")) is None:
            return False
        is_blocked = name in self._sequences or sequences.is_busy(self._tx, name)
        self._sequences.add(name)
        self._members[job_id] = sequences.NewMember(name, due_ms, "halt" in fields, is_blocked)
        if is_blocked:
            self.blocked += 1
        return is_blocked

    def apply(self) -> None:
        if self._groups:
            groups.assign(self._tx, self._groups)
        if self._members:
            sequences.join(self._tx, self._members)
        unique.take(self._tx, self._taken)
        for replacement in self._replacements:
            _replace(self._tx, *replacement)

    def _add_times(self, policy: PolicyRow) -> int:
        """Add the times that count from the call, and return its time in us. `since` is set if the call had to wait."""
        fields, now_ms = policy.fields, self._called_us // 1000
        called_us = max(0, self._called_us - 1000 * max(0, now_ms - int(fields.get("since", now_ms))))
        if "ttl" in fields and policy.expires:
            fields.setdefault("deadline", called_us // 1000 + fields["ttl"])
        if "debounce" in fields:
            fields["called"] = called_us // 1000
        return called_us

    def _find_holder(
        self, job_id: str, policy: PolicyRow, taker: Taker | None, called_us: int, due_ms: int | None
    ) -> str | None:
        """Return the job that makes a new one unnecessary. A debounced call also plans to replace its arguments."""
        if "debounce" not in policy.fields:
            return taker.id if taker and taker.holds_key else None
        called_ms = policy.fields["called"]
        others = (taker.called_ms if taker else None, unique.last_started(self._tx, policy.fields["key"]))
        # A time in the future means that the clock was set back, and says nothing about order.
        if any(other is not None and called_ms < other <= self._tx.now for other in others):
            return taker.id if taker else job_id
        if taker is None or not taker.is_replaceable:
            return None
        if due_ms and not policy.fields["debounce"]:
            # A call without its debounce may have its own due time, and the waiting job could run before that.
            return None
        taker.called_ms = called_ms
        self._replacements.append((taker.id, policy, called_us))
        return taker.id


def _replace(tx: QueueTransaction, holder_id: str, policy: PolicyRow, called_us: int) -> None:
    """Give a job a newer call's arguments and deadline, and postpone it unless it is due or waits for a limiter."""
    found = records.find(tx, holder_id)
    assert found is not None
    state, holder = found
    enqueued_ms, ready_ms, _ = summarize(records.read_row(tx, holder))
    due_ms = ready_ms if ready_ms > enqueued_ms else None
    if state is State.DELAYED and tx.now < holder.at < delayed.BLOCKED and permits.read(tx, holder_id) is None:
        latest_ms = min(enqueued_ms + policy.fields.get("max_wait", 0), MAX_FIRE_MS)
        due_ms = max(tx.now, min(fire_ms(called_us, policy.fields["debounce"]), latest_ms))
        delayed.reschedule(tx, [(holder.seq, due_ms)])
    records.replace_row(tx, holder, stamp_row(policy.pack(), enqueued_ms, due_ms))
    deadlines.report_at(tx, holder_id, policy.deadline_ms)
