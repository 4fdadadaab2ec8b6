"""Formats the problems that `batchq status` and `batchq top` start with."""

import re

from rich.cells import cell_len, chop_cells

from batchq.cli.output import clean
from batchq.core.handlers.finding import Finding
from batchq.core.util.text import plural

#: A command stays on one line if it fits, so that it can be copied.
_WORD = re.compile(r"(?:`[^`]*`|\S)+")


def describe(problem: Finding, width: int | None) -> list[str]:
    """Return a problem and its remedy, wrapped to `width` columns unless that is None."""
    text = clean(" ".join(problem.sentences).strip())
    lines = ["FAIL " if problem.level == "bad" else "WARN "]
    if width is None:
        return [f"{lines[0]} {text}"]
    words = (piece for word in _WORD.findall(text) for piece in chop_cells(word, max(2, width - len("FAIL  "))))
    for index, word in enumerate(words):
        if index and cell_len(f"{lines[-1]} {word}") > width:
            lines.append("     ")
        lines[-1] += f" {word}"
    return lines


def omitted(count: int) -> str:
    return f"      ... and {plural(count, 'more problem')}. `batchq doctor` lists them all."
