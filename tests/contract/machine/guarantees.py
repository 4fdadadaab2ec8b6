"""What users rely on. These checks see only calls, starts and result codes, so they also test the model's rules."""

from collections import defaultdict
from dataclasses import dataclass

from batchq.core.formats.states import State
from tests.contract.machine.calls import DEBOUNCED_KEY, EXCLUSIVE_KEY, Call


@dataclass(eq=False, repr=False)
class Work:
    """A stored job, from its creation until its id is used again."""

    call: Call
    #: The unfinished and halting jobs of its sequence, in order.
    sequence: list
    halts: bool
    #: "completed", "superseded", or a reason that users can see: "dead", "cancelled" or "purged".
    end: str = ""
    is_cancel_requested: bool = False
    #: It holds no key: it was parked, ran before a due time beyond its deadline, or resumed a halted sequence.
    is_forced: bool = False
    is_expedited: bool = False


class Guarantees:
    def __init__(self, remember_ms):
        self._remember_ms = remember_ms
        self._works = {}
        #: Each accepted call, in the order of arrival, with the job that does its work. That is None for an older call.
        self._accepted = {}
        self._started = set()
        self._sequences = defaultdict(list)
        #: The work and limiters of the attempts that are running, by job id.
        self._running = {}
        self._admitted_ms = defaultdict(list)
        self._newest_started_ms = 0
        #: The dead jobs whose `on_dead` hooks have not run.
        self._unreported = set()

    def accepted(self, call, kind, holder, now_ms):
        """Take a decision of `Model.decide`, and the holder as the store reports it."""
        if kind == "new":
            previous = self._works.get(call.job.id)
            assert previous is None or previous.end, "an unfinished job was overwritten"
            self._accepted[call] = self._works[call.job.id] = work = self._new_work(call)
            work.sequence.append(work)
        elif kind == "known":
            assert call.job.id in self._works, "a call was dropped for an id that was never used"
        elif kind == "older":
            assert any(other.key == call.key and other.made_ms > call.made_ms for other in self._accepted)
            self._accepted[call] = None
        else:
            work = self._accepted[call] = self._works[holder.id]
            assert not work.end, "a call was dropped for a job that has ended"
            assert not holder.cancel, "a call was dropped for a cancelled job"
            if holder.deadline_ms and (holder.state is State.DELAYED or not holder.attempts):
                assert holder.deadline_ms > now_ms, "a call was dropped for a job that has expired"
            if kind == "replaces":
                work.call = call

    def _new_work(self, call):
        name = call.options.get("sequence")
        return Work(call, self._sequences[name] if name else [], "halt_on_dead" in call.options)

    def started(self, job_id, call, limiters, admitted_ms, now_ms):
        work = self._works.get(job_id)
        if work is None:
            return
        assert call is work.call, "a job started with other arguments than its last call's"
        assert work.sequence[0] is work, "a job started before an earlier one of its sequence had ended"
        is_scheduled = call.options.keys() & {"delay", "at"} and not work.is_expedited
        assert not is_scheduled or call.due_ms <= now_ms, "a job started before its time"
        for limiter in limiters:
            running = sum(limiter in other for _, other in self._running.values())
            assert not limiter.limit or running < limiter.limit, f"{limiter} is exceeded"
            units = [admitted_ms] * (1 if limiter.cost is None else limiter.cost)
            times = self._admitted_ms[limiter.name] = sorted(self._admitted_ms[limiter.name] + units)
            pairs = zip(times, times[limiter.rate :], strict=False)
            assert all(last - first >= limiter.period_ms for first, last in pairs), f"{limiter} is exceeded"
        if call.key == DEBOUNCED_KEY and not work.is_forced:
            is_forgotten = now_ms - self._newest_started_ms >= self._remember_ms
            assert is_forgotten or call.made_ms >= self._newest_started_ms, "an older call started after a newer one"
            self._newest_started_ms = call.made_ms
        if call.key == EXCLUSIVE_KEY:
            same = [work, *(other for other, _ in self._running.values() if other.call.key == call.key)]
            assert sum(not (one.is_cancel_requested or one.is_forced) for one in same) <= 1, "a unique job runs twice"
        self._started.add(call)
        self._running[job_id] = work, limiters

    def stopped(self, job_id):
        self._running.pop(job_id, None)

    def ended(self, job_id, end):
        if end == "dead":
            self._unreported.add(job_id)
        elif end == "purged":
            self._unreported.discard(job_id)
        if (work := self._works.get(job_id)) is None:
            return
        if work in work.sequence and not (work.halts and end == "dead"):
            work.sequence.remove(work)
        if work.end:
            return
        work.end = end
        if end == "completed":
            assert work.call in self._started
        elif end == "cancelled":
            assert work.is_cancel_requested, "a job was cancelled without a request"
        elif end == "superseded":
            others = [call for call, other in self._accepted.items() if call.key == work.call.key and other is not work]
            assert work.call.is_debounced
            assert others, "a job was superseded by nothing"

    def cancel_requested(self, job_id):
        if job_id in self._works:
            self._works[job_id].is_cancel_requested = True

    def expedited(self, job_id, *, is_forced):
        if work := self._works.get(job_id):
            work.is_expedited, work.is_forced = True, work.is_forced or is_forced

    def parked(self, job_id):
        if (work := self._works.get(job_id)) and work.call.key == EXCLUSIVE_KEY:
            work.is_forced = True

    def requeued(self, job_id, *, is_forced):
        if work := self._works.get(job_id):
            work.end, work.is_cancel_requested, work.is_forced = "", False, is_forced
            work.is_expedited = True
            if work not in work.sequence:
                work.sequence.append(work)

    def hooks_ran(self, job_id):
        self._unreported.discard(job_id)

    def check_drained(self, *, has_hooks):
        """Every call has run, or has ended with a visible reason, or a newer debounced call has done so."""
        assert [call for call, work in self._accepted.items() if work and not work.end] == []
        debounced = [call for call in self._accepted if call.key == DEBOUNCED_KEY]
        if debounced:
            newest = max(reversed(debounced), key=lambda call: call.made_ms)
            work = self._accepted[newest]
            is_visible = work.end in ("dead", "cancelled", "purged")
            assert is_visible or newest in self._started, f"the newest debounced call never ran: {newest}"
        assert not (has_hooks and self._unreported), "a death had no on_dead call"
