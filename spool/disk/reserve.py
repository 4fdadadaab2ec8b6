"""Reserved disk space (the folder `ballast`) that lets workers finish jobs on a full disk.

Enqueue is refused early. If another operation runs out of bytes or inodes, the reserve is deleted and the operation is
retried. The reserve is created again when enough space is free.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout

#: Enqueue is refused when less is free: finishing jobs needs room too.
RESERVE_BYTES: Final = 16 << 20
#: Several files: each gives an inode back as well.
FILES: Final = 16
BYTES: Final = 512 << 10
#: It is made where so many times its size is free.
_PLENTY: Final = 4


def missing(layout: Layout) -> int:
    """How many of the files are not there."""
    return FILES - len(fs.names(layout.reserve))


def keep(layout: Layout) -> bool:
    """Makes what is missing where there is plenty of room; True where all of it is there now."""
    if not missing(layout):
        return True
    if fs.free_bytes(layout.root) < _PLENTY * FILES * BYTES:
        return False
    try:
        fs.make_dir(layout.reserve)
        for number in range(FILES):
            fs.reserve(os.path.join(layout.reserve, str(number)), BYTES)
    except OSError:
        # Room that is not there can't be kept.
        return False
    return True


def drop(layout: Layout) -> bool:
    """Gives it up; True where there was some."""
    dropped = False
    for name in fs.names(layout.reserve):
        with suppress(OSError):
            dropped |= fs.remove(os.path.join(layout.reserve, name))
    return dropped
