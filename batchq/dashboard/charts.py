"""Chart geometry, in an SVG view box of 1000 by 100 units."""

import math
from collections.abc import Sequence
from itertools import groupby
from typing import Any, NamedTuple

#: A narrower piece of a line would be a speck, so it is drawn as a bar.
MIN_LINE_WIDTH = 20


class Chart(NamedTuple):
    #: The value at the top edge.
    top: float
    line: str
    area: str
    values: Sequence[float | None]


def round_up(value: float) -> float:
    """Return a round number that is at least `value`."""
    if value <= 0:
        return 1
    power = 10.0 ** math.floor(math.log10(value))
    return next((step * power for step in (1, 2, 3, 4, 6, 8) if step * power >= value), 10 * power)


def line_chart(steps: Sequence[Any], field: str = "") -> Chart:
    """Draw a line through numbers, or through a field of each step. None leaves a gap."""
    values = [getattr(step, field, None) for step in steps] if field else steps
    top, width = round_up(max(value or 0 for value in values)), 1000 / len(values)
    line = area = ""
    for is_known, run in groupby(enumerate(values), key=lambda point: point[1] is not None):
        if is_known:
            points = [((index + 0.5) * width, 100 - (value or 0) * 100 / top) for index, value in run]
            left, right = points[0][0] - width / 2, points[-1][0] + width / 2
            path = "M" + " ".join(
                f"{x:.1f},{y:.1f}" for x, y in ((left, points[0][1]), *points, (right, points[-1][1]))
            )
            outline = f"{path}V100H{left:.1f}Z"
            line += outline if right - left < MIN_LINE_WIDTH else path
            area += outline
    return Chart(top, line, area, [value and round(value, 3) for value in values])


def bar_chart(values: Sequence[int], top: float) -> Chart:
    width = 1000 / len(values)
    bars = (
        f"M{n * width:.1f},100v{-value * 100 / top:.2f}h{width:.1f}V100Z" for n, value in enumerate(values) if value
    )
    return Chart(top, "", "".join(bars), values)


def band_chart(values: Sequence[int], lows: Sequence[int], highs: Sequence[int]) -> Chart:
    """Draw a line through at least two values, and shade the range around it."""
    top, width = max(1, *highs), 1000 / (len(values) - 1)

    def points(series: Sequence[int]) -> list[str]:
        return [f"{index * width:.1f},{100 - value * 100 / top:.1f}" for index, value in enumerate(series)]

    return Chart(top, f"M{' '.join(points(values))}", f"M{' '.join(points(highs) + points(lows)[::-1])}Z", values)
