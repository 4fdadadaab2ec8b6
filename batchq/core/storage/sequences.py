"""The places of jobs in their sequences, and the order in which requeued jobs return to them."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from batchq.job import Results


class Membership(NamedTuple):
    """A stored job that has a sequence."""

    sequence: str
    #: Orders the jobs of one sequence by their enqueue. A requeue does not change it.
    number: int
    #: The job is dead and keeps its place.
    is_halted: bool


def requeue_in_order(
    ids: Sequence[str], members: Mapping[str, Membership], requeue: Callable[[list[str]], Results]
) -> Results:
    """Call `requeue` with the jobs of each sequence in their original order. The results are in the order of `ids`."""
    by_sequence = defaultdict(list)
    for index, job_id in enumerate(ids):
        if job_id in members:
            by_sequence[members[job_id].sequence].append(index)
    order = list(range(len(ids)))
    for indexes in by_sequence.values():
        for slot, index in zip(indexes, sorted(indexes, key=lambda one: members[ids[one]].number), strict=True):
            order[slot] = index
    results = requeue([ids[index] for index in order])
    codes = dict(zip(order, results.codes, strict=True))
    return Results([codes[index] for index in range(len(ids))], results.holders)
