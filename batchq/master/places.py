"""Turns the samples that workers write to the scoreboard into the places of their jobs."""

from batchq.core.reporting.places import Place, Share
from batchq.core.util.clock import monotonic_ns
from batchq.system.scoreboard import HandlerCall, ScoreboardEntry, Slot

#: If a sample is this late, something holds the worker's GIL.
LATE_MS = 2000
_IN_C = "a C call that holds the GIL"


def gil_held_ms(slot: Slot) -> int:
    """Return for how long a worker has been unable to sample, or 0. A suspended worker is also unable."""
    due_ns = slot.sample_due_ns
    late_ms = (monotonic_ns() - due_ns) // 1_000_000
    return late_ms if due_ns and late_ms >= LATE_MS else 0


def place_of(entry: ScoreboardEntry, run: HandlerCall, held_ms: int) -> Place | None:
    """Return None if nothing is known about a call."""
    sample = entry.sample(run.number)
    if sample is None:
        return Place(gil_held_ms=held_ms) if held_ms else None
    # The worker can count the time of a C call only once it has returned.
    times = sorted([*sample.times, (_IN_C, held_ms / 1000)], key=lambda time: time[1], reverse=True)
    total_s = max(sample.total_s + held_ms / 1000, 1e-9)
    shares = (Share(round(100 * seconds / total_s), function) for function, seconds in times)
    return Place(tuple(sample.calls), sample.library, tuple(share for share in shares if share.percent), held_ms)


def with_last_place(entry: ScoreboardEntry, run: HandlerCall, slot: Slot) -> HandlerCall:
    """Add to the call of a worker that has just ended where it was last seen."""
    text = entry.last_seen(run.number)
    if held_ms := gil_held_ms(slot):
        text += f"For the last {held_ms // 1000} s, a C call held the worker's GIL, or the worker was suspended.\n"
    return run._replace(last_place=text)
