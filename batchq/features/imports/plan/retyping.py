"""Finds out what an edit of the handler's annotations has changed since a file's last import. This does no I/O."""

from collections.abc import Container, Mapping
from dataclasses import dataclass
from typing import Any

from batchq.core.values.cells import Numbers, Regional
from batchq.features.imports.convert.annotations import CONVERTED, RESOLVED, TABLE
from batchq.features.imports.readers.kinds import Kind
from batchq.features.imports.request import Options

_FROM_ANNOTATIONS = {"types", "validate", "annotations", RESOLVED, CONVERTED, TABLE}
#: These facts can change with the annotations, or do not matter once a file has been read.
_INCIDENTAL = {"spellings", "decimal", "pack", "reader"}


@dataclass(frozen=True, slots=True)
class Retyping:
    """How a call differs from the last import of its source."""

    #: The names of the facts that differ.
    facts: set[str]
    #: The earlier and the present type of each column whose type differs.
    kinds: dict[str, tuple[Kind, Kind]]

    @property
    def is_only_change(self) -> bool:
        """Whether the annotations or the conversion have changed, and nothing else."""
        return bool(self.facts) and self.facts <= _FROM_ANNOTATIONS

    @property
    def only_accepts_more(self) -> bool:
        """Whether the handler was edited, but the rows that ran keep their digests, as when `| None` is added."""
        is_edited = self.facts != {CONVERTED}
        return is_edited and all(old.reading == new.reading for old, new in self.kinds.values())

    @property
    def columns(self) -> list[str]:
        """The columns in which an unedited cell can get another digest. In one of text, that can be an empty cell."""
        return [name for name, (old, new) in self.kinds.items() if old.reading != new.reading or new.name == "str"]


def changed_facts(before: Mapping[str, Any], now: Mapping[str, Any]) -> set[str]:
    return {name for name in {*before, *now} if before.get(name) != now.get(name)} - _INCIDENTAL


def changed_kinds(
    before: Mapping[str, str], now: Mapping[str, str], columns: Container[str]
) -> dict[str, tuple[Kind, Kind]]:
    pairs = {name: (before.get(name, "str"), now.get(name, "str")) for name in {**before, **now} if name in columns}
    return {name: (Kind.parse(old), Kind.parse(new)) for name, (old, new) in pairs.items() if old != new}


def is_respelled(before: Mapping[str, Any], columns: Mapping[str, Regional], options: Options) -> bool:
    """Whether --decimal or --date-order may have changed. The state has only the styles that the columns got."""
    recorded = before.get("spellings", {})
    for name, column in columns.items():
        given = options.decimal if isinstance(column, Numbers) else options.date_order
        if given == "point":
            # The standard spelling is not recorded.
            is_changed = "comma" in recorded.values()
        elif given:
            is_changed = given not in recorded.values()
        else:
            is_changed = recorded.get(name) in column.styles and column.style not in (None, recorded[name])
        if is_changed:
            return True
    return False
