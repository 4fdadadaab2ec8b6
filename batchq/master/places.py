"""Turns the samples that workers write to the scoreboard into the places of their jobs."""

from collections.abc import Mapping

from batchq.core.reporting.places import Place, Share
from batchq.core.util.clock import monotonic_ns
from batchq.system.scoreboard import HandlerCall, ScoreboardEntry, Slot
from batchq.worker.frames import Call, running_calls, split_calls
from batchq.worker.sampler import MAX_CALLS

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


def with_last_place(
    entry: ScoreboardEntry, run: HandlerCall, slot: Slot, last_stacks: Mapping[int, list[Call]]
) -> HandlerCall:
    """Add to the call of a worker that has just ended where it was last seen. See `Child.last_stacks`."""
    text = entry.last_seen(run.number)
    if entry is slot or run.on_thread:
        if stack := _stack_text(last_stacks.get(entry.thread, [])):
            text = f"Last seen as it was killed, in {stack}\n"
    elif stack := _stack_text(last_stacks.get(slot.thread, [])):
        # Any of the worker's coroutines may have blocked the loop.
        text += f"The worker's event loop was in {stack}\n"
    if held_ms := gil_held_ms(slot):
        text += f"For the last {held_ms // 1000} s, a C call held the worker's GIL, or the worker was suspended.\n"
    return run._replace(last_place=text)


def _stack_text(calls_of_thread: list[Call]) -> str:
    calls, library = split_calls(running_calls(calls_of_thread), "")
    return Place(tuple(map(str, calls[:MAX_CALLS])), library.dotted_name if library else "").stack
