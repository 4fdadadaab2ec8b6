"""Mounts small, full or image-backed file systems for a test, which needs root."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest

from tests.support.waiting import DEADLINE_S


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, text=True, timeout=DEADLINE_S)


@contextmanager
def mounted(place: Path, *command: str) -> Iterator[Path]:
    """Mount a file system on a new folder, or skip the test if that is not allowed."""
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("MOUNTS NOTHING: needs root and mount(8); this behaviour is not tested here")
    place.mkdir()
    try:
        _run("mount", *command, str(place))
    except subprocess.CalledProcessError as error:
        pytest.skip(f"MOUNTS NOTHING: this machine refuses it ({error.stderr.strip()}); not tested here")
    try:
        # A fresh ext4 has lost+found; tmpfs is open to all.
        place.chmod(0o700)
        yield place
    finally:
        # Unmount lazily, because a failed test may have left a process that uses it.
        _run("umount", "-l", str(place))


def small(place: Path, *, size_mib: int = 64, inodes: int = 0) -> AbstractContextManager[Path]:
    """Mount a tmpfs with this size and number of inodes."""
    options = f"size={size_mib}m" + (f",nr_inodes={inodes}" if inodes else "")
    return mounted(place, "-t", "tmpfs", "-o", options, "tmpfs")


def remount(place: Path, option: str) -> None:
    """Run `mount -o remount,<option>`."""
    _run("mount", "-o", f"remount,{option}", str(place))


def fill(place: Path) -> Path:
    """Fill the file system with one file, and return its path."""
    path = place / "fill"
    with path.open("wb", buffering=0) as file:
        size = 1 << 20
        while size >= 512:
            try:
                if file.write(b"x" * size) < size:
                    size //= 2
            except OSError:
                size //= 2
    return path


def use_up_inodes(place: Path) -> None:
    """Create files until no inode is left."""
    (place / "inodes").mkdir(exist_ok=True)
    n = 0
    while True:
        try:
            (place / "inodes" / str(n)).touch()
        except OSError:
            return
        n += 1
