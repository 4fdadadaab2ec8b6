"""Lays out a workflow from left to right, with one column per level of dependency. Large ones are grouped."""

from collections import defaultdict
from collections.abc import Sequence
from graphlib import TopologicalSorter
from operator import attrgetter
from typing import NamedTuple

from batchq.features.workflows.queries import StepInfo

NODE_WIDTH, NODE_HEIGHT, COLUMN, ROW = 180, 48, 236, 62
#: In a column with more steps, those with the same handler and state share a node.
MAX_ROWS = 8
#: With more levels, only the focus and its neighbours have their own columns.
MAX_COLUMNS = 8


class GraphNode(NamedTuple):
    x: int
    y: int
    #: The first of its steps, all of which have the same state.
    step: StepInfo
    size: int
    #: Their handler, or "" if they have several.
    job: str


class GraphLayout(NamedTuple):
    width: int
    height: int
    nodes: list[GraphNode]
    #: SVG paths.
    edges: list[str]
    #: The index of the first failed step, or else of the first enqueued one.
    focus: int | None


def _dependencies(steps: Sequence[StepInfo]) -> dict[int, set[int]]:
    """Return the steps that each step is drawn after, by index.

    A step that depends on another also waits for the steps that the other added, so it is drawn after those.
    """
    added = defaultdict(list)
    for step in steps:
        added[step.added_by].append(step.index)
    awaited = {index for step in steps for index in step.after}
    ends: dict[int, set[int]] = {}
    for step in reversed(steps):
        last_children = [child for child in added[step.index] if child not in awaited]
        last = {end for child in last_children for end in ends[child]}
        ends[step.index] = last or {step.index}
    parents = {}
    for step in steps:
        parents[step.index] = {end for index in step.after for end in ends.get(index, ())}
        if not parents[step.index] and step.added_by is not None:
            parents[step.index] = {step.added_by}
    return parents


def _columns(steps: Sequence[StepInfo], level: dict[int, int], focus: int | None) -> list[list[StepInfo]]:
    first, last = 0, max(level.values(), default=-1)
    if last >= MAX_COLUMNS:
        middle = min(max(0 if focus is None else level[focus], 2), last - 2)
        first, last = middle - 2, middle + 2
    columns: list[list[StepInfo]] = [[] for _ in range(first, last + 1)]
    for step in steps:
        columns[min(max(level[step.index], first), last) - first].append(step)
    return columns


def _rows(column: list[StepInfo], level: dict[int, int]) -> list[list[StepInfo]]:
    """Divide a column into nodes, as finely as MAX_ROWS allows. A column of several levels is divided by state."""
    is_merged = len({level[step.index] for step in column}) > 1
    for fields in (("index",), ("job", "state"), ("state",))[2 if is_merged else 0 :]:
        groups, key = defaultdict(list), attrgetter(*fields)
        for step in column:
            groups[key(step)].append(step)
        if len(groups) <= MAX_ROWS:
            break
    return list(groups.values())


def lay_out(steps: Sequence[StepInfo]) -> GraphLayout:
    """Place the nodes and edges of a workflow's graph. `steps` are all steps of a workflow, in order."""
    parents = _dependencies(steps)
    level: dict[int, int] = {}
    for index in TopologicalSorter(parents).static_order():
        level[index] = max((level[parent] + 1 for parent in parents[index]), default=0)
    focus = _focus(steps)
    columns = [_rows(column, level) for column in _columns(steps, level, focus)]
    rows = max(map(len, columns), default=1)
    nodes, place = [], {}
    for column, groups in enumerate(columns):
        for row, members in enumerate(groups):
            x, y = column * COLUMN + 2, (2 * row + rows - len(groups)) * ROW // 2 + 2
            job = members[0].job if len({step.job for step in members}) == 1 else ""
            nodes.append(GraphNode(x, y, members[0], len(members), job))
            place.update({step.index: (x, y + NODE_HEIGHT // 2) for step in members})
    links = sorted({(place[parent], place[index]) for index in parents for parent in parents[index]})
    edges = [_edge(start, end, nodes) for start, end in links if start[0] < end[0]]
    width = max(0, len(columns) - 1) * COLUMN + NODE_WIDTH + 4
    return GraphLayout(width, rows * ROW, nodes, edges, focus)


def _edge(start: tuple[int, int], end: tuple[int, int], nodes: Sequence[GraphNode]) -> str:
    """Return a path that crosses each column on its way in the nearest gap between two nodes."""
    (x, y), bend = start, (COLUMN - NODE_WIDTH) // 2
    path = f"M{x + NODE_WIDTH},{y}"
    for left in range(x + COLUMN, end[0], COLUMN):
        gaps = [node.y + (NODE_HEIGHT + ROW) // 2 for node in nodes if node.x == left]
        lane = min(gaps, key=lambda gap: abs(gap - y), default=y)
        path += f"C{left - bend},{y} {left - bend},{lane} {left},{lane}H{left + NODE_WIDTH}"
        y = lane
    return f"{path}C{end[0] - bend},{y} {end[0] - bend},{end[1]} {end[0]},{end[1]}"


def _focus(steps: Sequence[StepInfo]) -> int | None:
    """Return the index of the first failed step, or else of the first enqueued one."""
    for state in ("failed", "enqueued"):
        for step in steps:
            if step.state == state:
                return step.index
    return None
