"""Tells a caller that waits for jobs why they have not ended, from a few of them. `waits` finds each job's cause."""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from batchq import log
from batchq.client.producer import Producer
from batchq.client.wait_reasons import WaitReason, explain_waits, served_queues
from batchq.core.formats.states import State
from batchq.core.reporting.masking import mask_text
from batchq.core.reporting.selection import Outline
from batchq.core.settings.config import masked
from batchq.core.storage.store import MAX_JOBS, Store
from batchq.core.util.text import abridge, escape_controls
from batchq.errors import BatchqError
from batchq.host import POOL_PLACE
from batchq.job import Job

#: The time before the first warning. The interval between checks then doubles, up to the maximum.
FIRST_CHECK_S, MAX_CHECK_S = 5.0, 60.0
#: The number of jobs that are examined, at most.
SAMPLE_SIZE = 24
_MAX_ERROR_LENGTH = 300
#: These causes need no warning.
_NORMAL = ("ready", "running")
#: These need none while jobs keep ending.
_PACING = ("rate", "concurrency", "sequence", "delay", "sleep", "reading")


class Explanation(NamedTuple):
    cause: str
    #: Complete sentences, with the remedy if there is one.
    text: str
    queue: str | None = None


def _log(explanation: Explanation) -> None:
    if explanation.cause == "no_pool":
        log.event("warning", "no_pool", queue=explanation.queue, why=explanation.text)
    elif explanation.cause == "halted":
        log.event("warning", "sequence_halted", queue=explanation.queue, why=explanation.text)
    else:
        log.event("warning", "still_waiting", queue=explanation.queue, cause=explanation.cause, why=explanation.text)


class Diagnosis:
    """Explains one wait. `sample` returns some of the unfinished jobs, and `queue` is examined if it finds none.

    While `count_ended` keeps growing, limits and delays are working as intended, and cause no warning.
    """

    def __init__(
        self,
        producer: Producer,
        queue: str | None,
        sample: Callable[[], Sequence[Job]],
        *,
        count_ended: Callable[[], int] = lambda: 0,
        warn: Callable[[Explanation], None] = _log,
        warns_at_once: bool = False,
    ) -> None:
        self._producer, self._queue, self._sample, self._warn = producer, queue, sample, warn
        self._count_ended, self._n_ended = count_ended, 0
        self._warned: set[str] = set()
        #: A cause that the jobs in the store do not show. A poll may set it.
        self.obstacle: Explanation | None = None
        self._interval_s = FIRST_CHECK_S
        self._check_at = producer.clock.monotonic() + (0 if warns_at_once else FIRST_CHECK_S)

    def postpone(self) -> None:
        """Start the time before a warning again, because the wait has made progress."""
        self._interval_s = FIRST_CHECK_S
        self._check_at = self._producer.clock.monotonic() + FIRST_CHECK_S

    def warn_if_due(self) -> None:
        """Warn once of each cause."""
        if (now := self._producer.clock.monotonic()) < self._check_at:
            return
        self._check_at, self._interval_s = now + self._interval_s, min(2 * self._interval_s, MAX_CHECK_S)
        expected = _NORMAL + _PACING if self._has_progressed() else _NORMAL
        for explanation in self._explanations():
            if explanation.cause not in self._warned and explanation.cause not in expected:
                self._warned.add(explanation.cause)
                self._warn(explanation)

    def _has_progressed(self) -> bool:
        before = self._n_ended
        with suppress(BatchqError):
            self._n_ended = self._count_ended()
        return self._n_ended > before

    def explain(self, *, with_normal: bool) -> str:
        """Return the causes as sentences. If there is no other, `with_normal` adds that jobs run or are ready."""
        explanations = self._explanations()
        unusual = [explanation for explanation in explanations if explanation.cause not in _NORMAL]
        shown = explanations if with_normal and not unusual else unusual
        return " ".join(explanation.text for explanation in shown)

    def _explanations(self) -> list[Explanation]:
        """Return one explanation for each cause. An error only shortens the list, so that it cannot hide a timeout."""
        found = {} if self.obstacle is None else {self.obstacle.cause: self.obstacle}
        with suppress(Exception):
            for explanation in self._examine():
                found.setdefault(explanation.cause, explanation)
        return list(found.values())

    def _examine(self) -> Iterator[Explanation]:
        store = self._producer.store
        jobs = [job for job in self._sample() if job.state not in (State.COMPLETED, State.DEAD)]
        queues = sorted({job.queue for job in jobs} or filter(None, [self._queue]))
        # The test harness runs the jobs of every queue.
        served = queues if self._producer.harness is not None else served_queues(store)
        for queue in queues:
            if queue not in served:
                url = masked(self._producer.settings.store_url)
                text = f"No pool serves queue {queue} in {url}. Start one with `batchq start -q {queue}`{POOL_PLACE}."
                yield Explanation("no_pool", text, queue)
            if not jobs:
                yield from _queue_explanations(store, queue)
        # A missing pool has been reported above, with the store's address.
        for job, reason in zip(jobs, explain_waits(store, jobs, served=queues), strict=True):
            yield _job_explanation(job, reason)


def _job_explanation(job: Job, reason: WaitReason | None) -> Explanation:
    cause: str
    if reason is None:
        cause, text = "retry" if job.attempt > 1 and job.errors else "running", f"Attempt {job.attempt} is running."
    elif reason.is_halted:
        cause, text = "halted", f"{reason.text} A halted sequence waits until that job is requeued or purged."
    else:
        # A retry that has become due is pending again.
        cause, text = "retry" if reason.cause == "ready" and job.errors else reason.cause, reason.text
    if cause in ("retry", "bad_arguments", "changed_steps", "circuit") and (failure := Outline.of(job).failure):
        text += f" Last error: {escape_controls(abridge(mask_text(failure), _MAX_ERROR_LENGTH)).rstrip('.')}."
    if reason is not None and reason.command:
        text += f" Next step: `{escape_controls(mask_text(reason.command))}`."
    return Explanation(cause, f"Job {job.id} ({job.job}): {text}", job.queue)


def _queue_explanations(store: Store, queue: str) -> Iterator[Explanation]:
    stats = store.stats(queue)
    if stats.paused:
        yield Explanation("paused", f"Queue {queue} is paused. Next step: `batchq resume {queue}`.", queue)
    if stats.halted and stats.blocked:
        text = f"Queue {queue} has a halted sequence, whose jobs wait until its dead job is requeued or purged."
        yield Explanation("halted", f"{text} Next step: `batchq groups`.", queue)


def sample_queue(store: Store, queue: str, batch_ids: Collection[str] | None = None) -> list[Job]:
    """Return a few unfinished jobs of these batches, or of any. This reads only the first page of each state."""
    monitor, states = store.monitor(), (State.DELAYED, State.PENDING, State.ACTIVE)
    ids: list[str] = []
    for state in states:
        outlines, _ = monitor.outlines(queue, state, "", MAX_JOBS)
        if batch_ids is not None:
            outlines = [one for one in outlines if one.batch in batch_ids]
        ids += [one.id for one in outlines[: SAMPLE_SIZE // len(states)]]
    return monitor.read(queue, ids) if ids else []
