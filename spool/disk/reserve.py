"""Reserved disk space (the folder `ballast`) that lets workers finish jobs on a full disk.

Enqueue is refused early. If another operation runs out of bytes or inodes, the reserve is deleted and the operation is
retried. The reserve is created again when enough space is free.
"""

import os
from contextlib import suppress
from typing import Final

from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout

#: Enqueues are refused with less free space than this, because finishing jobs needs some too.
RESERVE_BYTES: Final = 16 << 20
#: The reserve consists of several files, so that it also frees inodes.
FILES: Final = 16
BYTES: Final = 512 << 10
#: It is created only if this multiple of its size is free.
_PLENTY: Final = 4


def missing(layout: Layout) -> int:
    """Return how many of the reserve's files are missing."""
    return FILES - len(fs.names(layout.reserve))


def keep(layout: Layout) -> bool:
    """Create the missing files if there is plenty of space. Return whether the reserve is complete."""
    if not missing(layout):
        return True
    if fs.free_bytes(layout.root) < _PLENTY * FILES * BYTES:
        return False
    try:
        fs.make_dir(layout.reserve)
        for number in range(FILES):
            fs.reserve(os.path.join(layout.reserve, str(number)), BYTES)
    except OSError:
        return False
    return True


def drop(layout: Layout) -> bool:
    """Delete the reserve. Return whether that freed anything."""
    dropped = False
    for name in fs.names(layout.reserve):
        with suppress(OSError):
            dropped |= fs.remove(os.path.join(layout.reserve, name))
    return dropped
