"""Lays out a workflow from left to right, with one column per level of dependency."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from graphlib import TopologicalSorter
from typing import NamedTuple

from batchq.admin.workflows import StepInfo

NODE_WIDTH, NODE_HEIGHT, COLUMN, ROW = 180, 48, 244, 62
#: In a column with more steps, those with the same handler and state share a node.
MAX_ROWS = 8


class Node(NamedTuple):
    x: int
    y: int
    steps: list[StepInfo]


class Graph(NamedTuple):
    width: int
    height: int
    nodes: list[Node]
    #: SVG paths.
    edges: list[str]


def _dependencies(steps: Sequence[StepInfo]) -> dict[int, set[int]]:
    """A step that depends on another also waits for the steps that the other added, so it is drawn after those."""
    added = defaultdict(list)
    for step in steps:
        added[step.added_by].append(step.index)
    awaited = {index for step in steps for index in step.after}
    ends: dict[int, set[int]] = {}
    for step in reversed(steps):
        last = {end for child in added[step.index] if child not in awaited for end in ends[child]}
        ends[step.index] = last or {step.index}
    return {
        step.index: {end for index in step.after for end in ends.get(index, ())}
        or (set() if step.added_by is None else {step.added_by})
        for step in steps
    }


def lay_out(steps: Sequence[StepInfo]) -> Graph:
    """`steps` are the first steps of a workflow, in order."""
    parents = _dependencies(steps)
    level: dict[int, int] = {}
    for index in TopologicalSorter(parents).static_order():
        level[index] = max((level[parent] + 1 for parent in parents[index]), default=0)
    sizes = Counter(level.values())
    columns: dict[int, dict[object, list[StepInfo]]] = defaultdict(lambda: defaultdict(list))
    for step in steps:
        column = level[step.index]
        columns[column][(step.job, step.state) if sizes[column] > MAX_ROWS else step.index].append(step)
    rows = max(map(len, columns.values()), default=1)
    nodes = [
        Node(column * COLUMN + 2, (2 * row + rows - len(groups)) * ROW // 2 + 2, members)
        for column, groups in sorted(columns.items())
        for row, members in enumerate(groups.values())
    ]
    place = {step.index: (node.x, node.y + NODE_HEIGHT // 2) for node in nodes for step in node.steps}
    links = sorted({(place[parent], place[index]) for index in parents for parent in parents[index]})
    bend = (COLUMN - NODE_WIDTH) // 2
    edges = [f"M{x + NODE_WIDTH},{y}C{x + NODE_WIDTH + bend},{y} {u - bend},{v} {u},{v}" for (x, y), (u, v) in links]
    return Graph(max(0, len(columns) - 1) * COLUMN + NODE_WIDTH + 4, (rows - 1) * ROW + NODE_HEIGHT + 4, nodes, edges)
