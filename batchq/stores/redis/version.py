"""The format version of a queue's data. See docs/internals/redis-layout.md for how to raise it."""

import re

from batchq.errors import StoreCorrupt, StoreVersion

#: The newest format that this code can read and write. A queue without a `version` key has version 1.
#: A queue gets version 2 with its first job that has a group or a sequence.
FORMAT_VERSION = 2

_REFUSAL = re.compile(r"BQVERSION (\w+) (.+)")


def check_version(key: str, stored: bytes | None) -> None:
    """Raise StoreVersion if the stored version is too new, or StoreCorrupt if it is invalid."""
    if stored is None:
        return
    if not re.fullmatch(rb"[1-9]\d{0,18}", stored):
        raise StoreCorrupt(f"The Redis key {key} does not hold a valid format version. Correct or delete it.")
    if int(stored) > FORMAT_VERSION:
        raise StoreVersion(
            f"The queue has format version {int(stored)} (Redis key {key}), but this batchq supports only "
            f"up to version {FORMAT_VERSION}. Upgrade batchq."
        )


def check_refusal(error_text: str) -> None:
    """Raise the matching exception if a script's error reply came from its version check."""
    if refusal := _REFUSAL.search(error_text):
        check_version(refusal[2], refusal[1].encode())
