"""Anonymous files that processes share."""

import errno
import os
import sys


def unnamed_file(name: str) -> int:
    """Open a file that disappears with its last descriptor. The descriptor is closed on exec."""
    if sys.platform == "linux" and hasattr(os, "memfd_create"):
        try:
            return os.memfd_create(f"batchq-{name}", os.MFD_CLOEXEC)
        except OSError as error:
            # Fall back to a temporary file, unless there are no descriptors left.
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise
    import tempfile

    with tempfile.TemporaryFile() as file:
        fd = os.dup(file.fileno())
        os.set_inheritable(fd, False)
        return fd
