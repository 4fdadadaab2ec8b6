"""The rules by which a file is imported as new data, resumed, compared or refused."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from batchq.errors import ConfigError
from batchq.features.imports.plan.decision import Action, LastImport, decide
from batchq.features.imports.plan.removals import Removals
from batchq.features.imports.readers.rows import InputRefused
from batchq.features.imports.readers.rules import READER
from batchq.features.imports.stored.state import ImportState

NEW, RESUME, COMPARE, SKIP = Action
WEEK_MS = 7 * 86_400_000
NOW = ImportState("name:a", {"sha256": "1"}, {"reader": READER}, updated_ms=WEEK_MS)
OTHER_FILE = {"content": {"sha256": "2"}}
OTHER_OPTIONS = {"options": {"reader": READER, "id": "n"}}
PURGED = {"removals": Removals(cancelled_id="x")}
LOST = {"removals": Removals(is_lost=True), "stats": None}


def stats(state="finished", skipped=0):
    return SimpleNamespace(source="a", state=state, skipped=skipped, failed=0, record=SimpleNamespace(conflicts={}))


def digests(corrected_content="", dropped=0):
    return SimpleNamespace(corrected_content=corrected_content, count_dropped=lambda: dropped)


def last(**facts):
    """A finished import of the same file and options on this host, apart from these facts."""
    found = {"stats": stats(), "digests": digests(), "basis": None, "is_outdated": False, "removals": Removals()}
    found = {name: facts.pop(name, default) for name, default in found.items()}
    return LastImport(replace(NOW, **{"sent": True, "finished": True} | facts), **found)


def interrupted(**facts):
    return last(**{"finished": False, "digests": None, "stats": stats("stopped")} | facts)


#: The last import, and the action or the refusal without and with --only-changed.
RULES = {
    "first import": (None, NEW, NEW),
    "same file": (last(), RESUME, RESUME),
    "changed file": (last(**OTHER_FILE), COMPARE, COMPARE),
    "other options": (last(**OTHER_OPTIONS), r"options have changed \(id\)", COMPARE),
    "old": (last(updated_ms=0), "finished too long ago", COMPARE),
    "corrected since": (last(digests=digests("2")), COMPARE, COMPARE),
    "had duplicates": (last(digests=digests(dropped=1)), RESUME, COMPARE),
    "later release": (last(options={"reader": READER + 1}), "later release", "later release"),
    "replaced by an earlier release": (last(is_outdated=True), COMPARE, COMPARE),
    "interrupted": (interrupted(), RESUME, RESUME),
    "interrupted, changed file": (interrupted(**OTHER_FILE), "file has changed", "file has changed"),
    "interrupted, other options": (interrupted(**OTHER_OPTIONS), "was interrupted", "was interrupted"),
    "interrupted, old": (interrupted(updated_ms=0), "too long ago", "too long ago"),
    "interrupted comparison": (interrupted(compared_with="x", basis=digests()), RESUME, RESUME),
    "interrupted comparison, no digests": (interrupted(compared_with="x"), COMPARE, COMPARE),
    "stopped at a rejected row": (interrupted(rejected=1, **OTHER_FILE), "without --strict", "without --strict"),
    "purged": (last(**PURGED), RESUME, COMPARE),
    "interrupted and purged": (interrupted(**PURGED), RESUME, RESUME),
    "cancelled, changed file": (interrupted(stats=stats("cancelled"), **PURGED, **OTHER_FILE), "cancelled", COMPARE),
    "lost": (last(**LOST), RESUME, COMPARE),
    "lost comparison": (last(compared_with="x", **LOST), COMPARE, COMPARE),
    "interrupted and lost": (interrupted(**LOST), RESUME, RESUME),
    "interrupted and lost comparison": (interrupted(compared_with="x", basis=digests(), **LOST), COMPARE, COMPARE),
    "other host": (last(is_shared=True, digests=None), RESUME, RESUME),
    "other host, other options": (last(is_shared=True, **OTHER_OPTIONS), "options have changed", COMPARE),
    "other host stopped": (interrupted(is_shared=True, **OTHER_FILE), COMPARE, COMPARE),
    "other host reads": (interrupted(is_shared=True, stats=stats("reading"), **OTHER_FILE), "different --name", "Wait"),
    "other host found duplicates": (last(is_shared=True, stats=stats(skipped=1)), RESUME, COMPARE),
    "other host corrected it": (last(corrected_content="2", compared_with="x", rejected=1), COMPARE, COMPARE),
}


@pytest.mark.parametrize("rule", RULES)
def test_decision(rule):
    before, *results = RULES[rule]
    for only_changed, expected in zip((False, True), results, strict=True):
        if isinstance(expected, Action):
            assert decide(before, NOW, only_changed=only_changed, mark_ttl_ms=WEEK_MS) is expected
            continue
        with pytest.raises((InputRefused, ConfigError), match=expected):
            decide(before, NOW, only_changed=only_changed, mark_ttl_ms=WEEK_MS)
