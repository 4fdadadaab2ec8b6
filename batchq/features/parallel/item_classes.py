"""Tracks the classes and functions that items refer to, whose digests are part of the names of saved results."""

from collections.abc import Callable
from hashlib import sha256
from typing import NamedTuple

from batchq import log

_KEPT = "This class or function in the items has changed. Their results are kept, because function.json was deleted."
_CHANGED = (
    "This class or function in the items, or something that it uses, differs from the last run, so that run's results "
    "are not used for them. If you have changed nothing, it uses a value that differs in every run, such as a start "
    "time. In that case, delete function.json in the folder before each further run, to keep the results from now on."
)
_NOT_RECORDED = (
    "An item has no saved result, and this folder has no record of the items' classes, as in releases before 0.15.0. "
    "If one of these has changed since the last run, all of its items are computed again."
)


class ClassDigests(NamedTuple):
    #: The digest in the last run that used the class.
    latest: str
    #: The digest in the names of its items' results.
    saved_as: str
    #: Whether the user has asked since that run to keep the results.
    keeps_results: bool = False


class ItemClasses:
    """The items of a changed class are new items, unless the user has asked to keep the results.

    `recorded` is None for a folder that has results, but no record of classes.
    """

    def __init__(self, folder: str, recorded: dict[str, ClassDigests] | None, save: Callable[[object], None]) -> None:
        self._folder, self._save = folder, save
        self._had_record = recorded is not None
        self._classes = recorded or {}
        self._unrecorded: list[str] = []

    def keep_results(self) -> None:
        """Keep the saved results of every known class, even if it has changed.

        The request is saved, because this run may be interrupted before it has met every class.
        """
        self._classes = {name: digests._replace(keeps_results=True) for name, digests in self._classes.items()}
        self._save(self._classes)

    def saved_digest(self, name: str, digest: str) -> str:
        """Given a class's current digest, return the one under which its items' results are saved."""
        before, saved_as = self._classes.get(name), digest
        if before is None:
            if not self._had_record:
                self._unrecorded.append(name)
        elif before.latest == digest:
            saved_as = before.saved_as
        elif before.keeps_results:
            saved_as = before.saved_as
            self._warn(name, _KEPT)
        else:
            self._warn(name, _CHANGED)
            if digest == before.saved_as:
                # An edit was undone, and the edited code has also saved results under this digest.
                saved_as = sha256(f"{before.latest} {digest}".encode()).hexdigest()
        self._classes[name] = ClassDigests(digest, saved_as)
        if self._classes[name] != before:
            self._save(self._classes)
        return saved_as

    def check_unrecorded(self, has_result: Callable[[], bool]) -> None:
        """Call after each item. A result for the first item of a class proves that the class is unchanged."""
        if self._unrecorded and not has_result():
            self._warn(", ".join(self._unrecorded), _NOT_RECORDED)
        self._unrecorded.clear()

    def _warn(self, names: str, why: str) -> None:
        log.event("warning", "resume_cannot_compare", path=self._folder, values=names, why=why)
