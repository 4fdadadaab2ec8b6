"""Markdown that GitHub and MkDocs render alike."""

import re
from collections.abc import Iterable, Sequence

_CODE_OR_SPECIAL = re.compile(r"`[^`]*`|^    .*|[<*]", re.MULTILINE)
_ESCAPED = {"<": "&lt;", "*": r"\*"}


def escape(text: str) -> str:
    """Escape the characters outside code that would start a tag or emphasis."""
    return _CODE_OR_SPECIAL.sub(lambda match: _ESCAPED.get(match[0], match[0]), text)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table. A bar in a cell is escaped, so it must not be inside a code span."""
    lines = [header, ["---"] * len(header), *([cell.replace("|", r"\|") for cell in row] for row in rows)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
