"""Decides how a call relates to the last import of its source. Only `LastImport.read` does any I/O."""

from dataclasses import dataclass, replace
from enum import Enum, auto

from batchq.errors import ConfigError
from batchq.features.imports.convert.annotations import CONVERTED, RESOLVED, TABLE
from batchq.features.imports.corrections.digests import REJECTED, Digests
from batchq.features.imports.plan.removals import Removals, find_removals, has_lost
from batchq.features.imports.plan.retyping import Retyping
from batchq.features.imports.readers.exclusion import EXCLUDE_ROWS
from batchq.features.imports.readers.rows import InputRefused
from batchq.features.imports.readers.rules import READER
from batchq.features.imports.reports.queries import ImportStats, find_generation, is_superseded
from batchq.features.imports.stored.directory import Directory
from batchq.features.imports.stored.state import ImportState, StateFile

#: How much later the state file may be written than the last idempotency key.
SLACK_MS = 3_600_000
_SEPARATELY = "Import any missing rows from a separate file."
_RESTART_ADVICE = "--restart would enqueue every row, including those already imported."
_NEW_RULES_ADVICE = "Pass --only-changed to apply the new rules without repeating a row."
_OTHER_TABLE = (
    "An import of changed rows was interrupted, and a migration or an upgrade has changed which rows its table "
    "accepts. It cannot resume, so run it once with --restart instead of --only-changed."
)
NAME_ADVICE = "All hosts share a name, so different files need a different --name."
CANCELLED = (
    f"This import was cancelled. {_SEPARATELY} --restart would enqueue every row, including those that have run."
)


class ImportedLongAgo(InputRefused):
    """The file was imported to its end, but its idempotency keys may have expired. It may now be new data."""


class Action(Enum):
    #: Run every row, under new idempotency keys.
    NEW = auto()
    #: Send the same chunks again. The store skips those that it has, which for a finished import is all of them.
    RESUME = auto()
    #: Read the file to see whether it is a correction or new data. See `ChangedFile`.
    COMPARE = auto()
    #: Read no row. The file was imported to its end, but with other annotations, so its chunks and digests differ now.
    SKIP = auto()


@dataclass(frozen=True, slots=True)
class LastImport:
    """Everything that is known about the last import of a source. It is read once, under the lock."""

    state: ImportState
    #: None once it has expired.
    stats: ImportStats | None
    #: The digests of its rows, if this host has them.
    digests: Digests | None
    #: Those, or else the digests that an unfinished import of changed rows is compared with.
    basis: Digests | None
    #: Whether a release before 0.7.0 has imported this name since. Those do not write to the directory.
    is_outdated: bool
    removals: Removals

    @classmethod
    def read(cls, directory: Directory, file: StateFile, state: ImportState, now: ImportState) -> LastImport:
        store = directory.producer.store
        digests = Digests.open(file.digests_path, state.lane)
        basis = Digests.open(file.digests_path, state.compared_with) if digests is None else digests
        is_unlisted = state.source.startswith("name:") and state.parameters is None
        is_outdated = is_unlisted and is_superseded(store, state.lane, state.queues)
        stats = find_generation(store, state.lane, state.queues)
        is_lost = has_lost(store, state, stats, file.stored, now.group)
        return cls(state, stats, digests, basis, is_outdated, find_removals(directory, state, stats, is_lost=is_lost))

    def would_skip_removed_rows(self, *, only_changed: bool) -> bool:
        """Whether a comparison could leave out rows that never ran."""
        return self.is_lost_comparison or (only_changed and bool(self.removals.reason))

    @property
    def is_lost_comparison(self) -> bool:
        """Resuming such an import would send only its changed rows again."""
        return self.removals.is_lost and bool(self.state.compared_with)

    @property
    def is_cancelled(self) -> bool:
        return self.stats is not None and self.stats.state == "cancelled"

    @property
    def types(self) -> dict[str, str]:
        """The types of its columns. For a table without a header, only the record has them, until it expires."""
        types = self.state.options.get("types", {})
        if isinstance(types, dict):
            return types
        return {} if self.stats is None else self.stats.record.types

    @property
    def rejected(self) -> int:
        """The number of its rejected rows that have not been corrected."""
        if self.stats is not None and self.stats.record.rejected:
            return self.stats.rejected
        return self.digests.count(REJECTED) if self.digests else self.state.rejected

    @property
    def shared_stats(self) -> ImportStats | None:
        """The counts of an import that another host has worked on."""
        return self.stats if self.state.is_shared else None

    @property
    def trusted_digests(self) -> Digests | None:
        """The digests, unless another host has done something that they do not show."""
        if self.digests is None or self.is_outdated:
            return None
        if self.state.corrected_content not in ("", self.digests.corrected_content):
            return None
        if self.shared_stats is not None and self.shared_stats.skipped > self.digests.count_dropped():
            return None
        return self.digests


def decide(
    last: LastImport | None, now: ImportState, *, only_changed: bool, mark_ttl_ms: int, edit: Retyping | None = None
) -> Action:
    """Return what to do with a file. The first rule that applies decides.

    Raises InputRefused, or ConfigError if the call can succeed later.
    `edit` is given if the file has been imported to its end, and only the handler's annotations have changed since.
    """
    if last is None:
        return Action.NEW
    before = last.state
    if edit is not None and not _may_have_rows_to_run(last, edit, only_changed=only_changed):
        problem = _obstacle_to_resuming(last, replace(now, options=before.options), mark_ttl_ms)
        if only_changed or problem is None:
            return Action.SKIP
        raise ImportedLongAgo(f"{problem} {_RESTART_ADVICE}")
    if before.content != now.content:
        return _for_other_content(last, only_changed=only_changed)
    return _for_same_content(last, now, only_changed=only_changed, mark_ttl_ms=mark_ttl_ms)


def _for_same_content(last: LastImport, now: ImportState, *, only_changed: bool, mark_ttl_ms: int) -> Action:
    before = last.state
    if not _can_repeat(last, only_changed=only_changed) or _has_rows_left(last, only_changed=only_changed):
        return Action.COMPARE
    if before.reader > READER:
        raise ConfigError("A later release of batchq began this import. Use that release to continue it.")
    problem = _obstacle_to_resuming(last, now, mark_ttl_ms)
    if problem is None:
        return Action.RESUME
    if before.finished and only_changed:
        return Action.COMPARE
    if before.finished and not last.is_cancelled and not _changed_options(before, now):
        raise ImportedLongAgo(f"{problem} {_RESTART_ADVICE}")
    raise InputRefused(f"{problem} {_RESTART_ADVICE}")


def must_start_again(last: LastImport, now: ImportState) -> bool:
    """Whether a table's import was interrupted, and a migration or an upgrade has changed which rows it accepts.

    Its packs would have other rows now, so resuming could skip some. A table's rows can safely be repeated,
    unless the user has asked for the changed ones, so that the others keep the application's edits.
    """
    before = last.state
    if before.finished or before.compared_with or last.is_cancelled or before.content != now.content:
        return False
    return TABLE in before.options and TABLE in now.options and before.options[TABLE] != now.options[TABLE]


def is_repetition(last: LastImport, now: ImportState) -> bool:
    """Whether `only_changed` finds a finished file with nothing to run, however long ago it was imported."""
    is_same = last.state.ended_with(now.content) and not _changed_options(last.state, now)
    return is_same and _can_repeat(last, only_changed=True) and not _has_rows_left(last, only_changed=True)


def _may_have_rows_to_run(last: LastImport, edit: Retyping, *, only_changed: bool) -> bool:
    """Whether skipping a finished file could leave out rows that never ran. In doubt, the rows run again."""
    if last.removals.is_lost or last.is_cancelled or not _can_repeat(last, only_changed=only_changed):
        return True
    if not only_changed:
        return False
    if last.removals.reason or (last.digests is not None and last.digests.count_dropped()):
        return True
    # A comparison then runs the rejected rows, and no others.
    return bool(last.rejected) and edit.only_accepts_more and last.trusted_digests is not None


def _for_other_content(last: LastImport, *, only_changed: bool) -> Action:
    if (stats := last.shared_stats) is not None and stats.state == "reading":
        raise ConfigError(
            f"{stats.source}: another file of this name is being imported. Wait for it to finish. {NAME_ADVICE}"
        )
    if last.state.finished or last.state.is_shared or not _can_repeat(last, only_changed=False):
        return Action.COMPARE
    if last.would_skip_removed_rows(only_changed=only_changed):
        return Action.COMPARE
    if last.is_cancelled:
        raise InputRefused(CANCELLED)
    raise InputRefused(f"{_interrupted(last.state, 'the file has changed')} {_RESTART_ADVICE}")


def _can_repeat(last: LastImport, *, only_changed: bool) -> bool:
    """Whether this host knows which rows the import has left out."""
    before = last.state
    if last.is_lost_comparison:
        return False
    if not before.finished:
        return not before.compared_with or last.basis is not None
    if last.trusted_digests is not None:
        return True
    if last.is_outdated or (before.compared_with and before.rejected):
        return False
    stats = last.shared_stats
    if stats is None or not only_changed:
        return True
    # Only the other host's digests would show which rows were dropped.
    return not (stats.skipped or stats.record.conflicts)


def _has_rows_left(last: LastImport, *, only_changed: bool) -> bool:
    """Whether a finished file may have rows to run: it was corrected since, or some were dropped or removed."""
    if not last.state.finished:
        return False
    # Repeating a call must not undo a cancellation, so `find_resumed` refuses that.
    if last.would_skip_removed_rows(only_changed=only_changed) and not last.is_cancelled:
        return True
    if last.digests is None:
        return bool(last.state.corrected_content)
    return bool(last.digests.corrected_content.strip("\0") or (only_changed and last.digests.count_dropped()))


def _changed_options(before: ImportState, now: ImportState) -> list[str]:
    changed = {name for name in before.options | now.options if before.options.get(name) != now.options.get(name)}
    if EXCLUDE_ROWS in changed:
        # These are detected from the rows that are left.
        changed.discard("spellings")
    return sorted({"types" if name in (RESOLVED, CONVERTED) else name for name in changed})


def _obstacle_to_resuming(last: LastImport, now: ImportState, mark_ttl_ms: int) -> str | None:
    before = last.state
    if names := _changed_options(before, now):
        change = f"the options have changed ({', '.join(names)})"
        if before.compared_with and not before.finished and TABLE in names:
            return _OTHER_TABLE
        if not before.finished:
            return _interrupted(before, change)
        advice = _NEW_RULES_ADVICE if names == [EXCLUDE_ROWS] else _how_to_apply_options(last.stats)
        return f"This file was imported before, and {change} since. {advice}"
    if now.updated_ms - before.updated_ms > mark_ttl_ms - min(SLACK_MS, mark_ttl_ms // 2):
        ended = "finished" if before.finished else "was interrupted"
        return f"An import of this file {ended} too long ago to be resumed (see idempotency_ttl). {_SEPARATELY}"
    return None


def _how_to_apply_options(stats: ImportStats | None) -> str:
    """Return the advice for a finished file whose options have changed.

    Another type can change the arguments of rows that have run, so only the table is sure to repeat none.
    """
    only_changed = "--only-changed would enqueue the rejected rows, and every row whose arguments are different now."
    if stats is None or not stats.failed:
        return f"{_SEPARATELY} {only_changed}"
    return (
        f"Import its table of failed rows instead, with the new options, to run only those {stats.failed} rows. "
        f"`batchq imports {stats.id} --failed failed.xlsx` writes it. {only_changed}"
    )


def _interrupted(before: ImportState, change: str) -> str:
    advice = "Finish it with the original file and options, or import the missing rows from a separate file."
    if before.rejected:
        advice = (
            "Undo the change, finish the import without --strict, and then correct the rejected rows. You can import "
            "the missing rows from a separate file instead."
        )
    return f"An import was interrupted, and {change} since. {advice}"
