"""Skips tests that need something that Linux has and macOS lacks. Unlike a missing dependency, CI also allows this."""

import os
import sys

import pytest

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
needs_proc = pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")
needs_dev_full = pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")


def accepts_non_utf8_names(folder):
    """Return whether the folder's file system allows a name that is not UTF-8. APFS does not."""
    probe = folder / os.fsdecode(b"probe-\xff")
    try:
        probe.touch()
    except OSError:
        return False
    probe.unlink()
    return True
