"""Passes the outcomes of a worker on to the history, the log and the listeners of features."""

from collections.abc import Sequence

from batchq import log
from batchq.core.formats.states import ResultCode
from batchq.core.reporting.history import Chunk
from batchq.core.storage.store import Store
from batchq.features import listeners
from batchq.job import Buried, Claim, Completed, Outcome, Released, Retried, Snoozed
from batchq.stores import removals
from batchq.stores.failure_log import FailureLog, claim_keys, log_completed
from batchq.worker.recorder import Recorder

_UNLOGGED = frozenset((Completed, Released, Snoozed))
_DEATHS = (ResultCode.DEAD, ResultCode.DEAD_BEHIND_CIRCUIT)


class Reporter:
    def __init__(self, failures: FailureLog, recorder: Recorder) -> None:
        self.failures = failures
        self._recorder = recorder
        self._may_have_listeners = False
        #: The durations of the attempts that have a listener, until the store has answered their outcomes.
        self._listened: dict[Claim, float | None] = {}
        self._expired: set[Claim] = set()

    def expect_listeners(self) -> None:
        """Look for scheduled runs among the outcomes from now on."""
        self._may_have_listeners = True

    def expect_expiry(self, claim: Claim) -> None:
        """Note a job that was overdue when it was claimed, and so has no attempt for the history."""
        self._expired.add(claim)

    def take_runs(self, queue: str, worker: str, outcomes: Sequence[Outcome]) -> list[Chunk]:
        """Return the history chunks to send with these outcomes."""
        if self._may_have_listeners:
            for outcome in outcomes:
                if listeners.has_listener(outcome.claim):
                    self._listened.setdefault(outcome.claim, self._recorder.duration_ms(outcome))
        return self._recorder.take(queue, worker, outcomes)

    def report(self, store: Store, outcomes: Sequence[Outcome], codes: Sequence[ResultCode]) -> int:
        """Log the outcomes and tell their listeners. Returns how many of the jobs have died."""
        if log.is_enabled("debug"):
            log_completed(outcomes, codes)
        deaths = 0
        if not self._are_unreported(outcomes, codes):
            deaths = self._report_each(store, outcomes, codes)
        self.failures.forget(outcomes)
        if self._expired:
            self._record_expiry(store, outcomes, codes)
        return deaths

    def _report_each(self, store: Store, outcomes: Sequence[Outcome], codes: Sequence[ResultCode]) -> int:
        deaths = 0
        for outcome, code in zip(outcomes, codes, strict=True):
            if self._listened and outcome.claim in self._listened:
                listeners.after_attempt(store, outcome, code, self._listened.pop(outcome.claim))
            if code is ResultCode.OK and type(outcome) in _UNLOGGED:
                continue
            # SETTLED means that an earlier call, which appeared to fail, recorded the outcome.
            died = may_be_fatal(outcome) if code is ResultCode.SETTLED else code in _DEATHS
            died |= code is ResultCode.OK and isinstance(outcome, Buried)
            if code is ResultCode.STALE:
                log.event("warning", "fenced", **claim_keys(outcome.claim))
            elif code is ResultCode.CANCELLED:
                log.event("info", "cancelled", **claim_keys(outcome.claim))
            elif code is ResultCode.SUPERSEDED:
                log.event("info", "superseded", **claim_keys(outcome.claim))
            elif isinstance(outcome, (Retried, Buried)):
                self.failures.report(outcome, died=died, behind_circuit=code is ResultCode.DEAD_BEHIND_CIRCUIT)
            deaths += died
        return deaths

    def _record_expiry(self, store: Store, outcomes: Sequence[Outcome], codes: Sequence[ResultCode]) -> None:
        claims, expired = [outcome.claim for outcome in outcomes], self._expired
        accepted = [claim for claim, code in zip(claims, codes, strict=True) if code is ResultCode.OK]
        ids = [claim.id for claim in accepted if claim in expired]
        expired.difference_update(claims)
        if ids:
            removals.record_expiry(store, claims[0].queue, ids)

    def _are_unreported(self, outcomes: Sequence[Outcome], codes: Sequence[ResultCode]) -> bool:
        """Return whether none of these outcomes is logged or has a listener. This is faster than a loop."""
        if self._listened or codes.count(ResultCode.OK) != len(outcomes):
            return False
        kinds = set(map(type, outcomes)) - _UNLOGGED
        return not kinds or (kinds == {Retried} and not log.is_enabled("info"))


def may_be_fatal(outcome: Outcome | None) -> bool:
    """Return whether an outcome may make its job dead.

    Only the store knows whether a last attempt was a probe that does not count.
    """
    return isinstance(outcome, Buried) or (isinstance(outcome, Retried) and outcome.is_last)
