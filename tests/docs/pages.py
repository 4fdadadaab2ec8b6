"""Finds the fenced code blocks in the documentation."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
#: Every page of the documentation.
PAGES = sorted([*DOCS.rglob("*.md"), ROOT / "README.md"])

_FENCE = re.compile(
    r"(?P<before><!-- not run: [^\n]*-->\n)?^```(?P<kind>\w+)(?: title=\"(?P<title>[^\"]+)\")?\n(?P<text>.*?)^```$",
    re.MULTILINE | re.DOTALL,
)


class Block(NamedTuple):
    """A fenced block. `run` is false if a `not run: REASON` comment precedes it."""

    kind: str
    #: The name of the file to save the block as, or "".
    title: str
    text: str
    run: bool
    line: int


def blocks(page: Path, *kinds: str) -> Iterator[Block]:
    """Yield the page's blocks of the given kinds in order, or all of them if no kind is given."""
    text = page.read_text("utf-8")
    for match in _FENCE.finditer(text):
        if not kinds or match["kind"] in kinds:
            line = text.count("\n", 0, match.start("kind")) + 1
            yield Block(match["kind"], match["title"] or "", match["text"], match["before"] is None, line)


def commands(block: Block) -> Iterator[str]:
    """Yield the block's command lines, without comments and with continuation lines joined."""
    for line in block.text.replace("\\\n", " ").splitlines():
        plain = re.split(r"\s+#\s", line, maxsplit=1)[0].strip()
        if plain and not plain.startswith("#"):
            yield plain
