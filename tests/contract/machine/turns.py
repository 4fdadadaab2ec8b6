"""Checks the order of claims. Within a priority, each group is a line, and so are the jobs without a group."""

from collections import defaultdict


def line_of(job):
    return job.priority, job.group


def lines_of(jobs):
    lines = defaultdict(list)
    for job in jobs:
        lines[line_of(job)].append(job)
    return lines


class Turns:
    def __init__(self):
        #: For two lines: the weights of the jobs that the second has run while the first was waiting.
        self._passed = defaultdict(list)

    def take(self, job, pending):
        """The job must be the first of its line, at the highest priority, and must not take a second turn."""
        lines, line = lines_of(pending), line_of(job)
        assert job.priority == max(priority for priority, _ in lines)
        assert job is lines[line][0]
        self._forget(lambda waiting, _: waiting == line)
        for waiting in lines.keys() - {line}:
            if waiting[0] == job.priority:
                weights = self._passed[waiting, line]
                weights.append(job.weight)
                assert len(weights) <= max(weights), f"{waiting} was passed over twice by {line}"

    def released(self, job):
        """A released job gets its turn back."""
        self._forget(lambda _, running: running == line_of(job))

    def removed(self, job, pending):
        """A line without ready jobs loses its place. So do the jobs without a group, if they are then alone."""
        lines = lines_of(pending)
        is_alone = not any(group for priority, group in lines if priority == job.priority)
        self._forget(lambda waiting, _: waiting not in lines or (is_alone and waiting == (job.priority, "")))

    def _forget(self, matches):
        for pair in [pair for pair in self._passed if matches(*pair)]:
            del self._passed[pair]
