"""Says how far back the history reaches."""

from collections.abc import Sequence
from dataclasses import asdict

from batchq.cli.exits import flush, say
from batchq.cli.output import clean, json_line, when, write
from batchq.core.reporting.run import HistoryGap

MAX_NOTED = 5


def note_gaps(gaps: Sequence[HistoryGap]) -> None:
    """Describe the most recent gaps on stderr."""
    if not gaps:
        return
    flush()
    for gap in gaps[:MAX_NOTED]:
        say(f"batchq: {_sentence(gap)}")
    if len(gaps) > MAX_NOTED:
        say(f"batchq: it has {len(gaps) - MAX_NOTED} more gaps; list them with `batchq runs --gaps`")
    say("batchq: to keep more, raise history_size or history_keep")


def write_gaps(gaps: Sequence[HistoryGap], *, as_json: bool) -> None:
    for gap in gaps:
        if as_json:
            json_line(asdict(gap), indent=False)
        else:
            write(f"{_sentence(gap)}\n")
    if not gaps:
        say("batchq: no runs that could match have been dropped")


def _sentence(gap: HistoryGap) -> str:
    return f"the history of {clean(gap.subject)} reaches back only to {when(gap.until_ms)}"
