import errno
import fcntl
import os
import stat
import sys

import pytest

from batchq.core.util.files import sync_file, write_durably


def fail_to_sync(monkeypatch, is_kind, number):
    def fsync(fd):
        if is_kind(os.fstat(fd).st_mode):
            raise OSError(number, os.strerror(number))

    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(os, "fsync", fsync)


def test_file_is_synced_before_it_is_renamed_and_its_folder_afterwards(tmp_path, monkeypatch):
    seen = []
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(os, "fsync", lambda fd: seen.append((os.fstat(fd).st_ino, os.listdir(tmp_path))))
    folder = os.open(tmp_path, os.O_RDONLY)
    write_durably("a", [b"1", memoryview(b"2")], dir_fd=folder)
    os.close(folder)
    status = (tmp_path / "a").stat()
    assert seen == [(status.st_ino, ["a.tmp"]), (tmp_path.stat().st_ino, ["a"])]
    assert ((tmp_path / "a").read_bytes(), stat.S_IMODE(status.st_mode)) == (b"12", 0o600)


def test_mount_that_cannot_sync_a_folder_is_usable(tmp_path, monkeypatch):
    fail_to_sync(monkeypatch, stat.S_ISDIR, errno.EINVAL)
    write_durably(str(tmp_path / "a"), [b"1"])
    assert (tmp_path / "a").read_bytes() == b"1"


def test_failed_sync_of_the_folder_is_raised(tmp_path, monkeypatch):
    fail_to_sync(monkeypatch, stat.S_ISDIR, errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        write_durably(str(tmp_path / "a"), [b"1"])


def test_failed_write_leaves_only_the_old_file(tmp_path, monkeypatch):
    (tmp_path / "a").write_text("old")
    fail_to_sync(monkeypatch, stat.S_ISREG, errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        write_durably(str(tmp_path / "a"), [b"new"])
    assert [(file.name, file.read_text()) for file in tmp_path.iterdir()] == [("a", "old")]


@pytest.mark.parametrize(("has_full_sync", "expected"), [(True, ["full"]), (False, ["plain"])])
def test_macos_uses_a_full_sync_where_the_mount_has_one(monkeypatch, has_full_sync, expected):
    calls = []

    def full_sync(fd, command):
        if not has_full_sync:
            raise OSError(errno.ENOTSUP, "Operation not supported")
        calls.append("full")

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    monkeypatch.setattr(os, "fsync", lambda fd: calls.append("plain"))
    sync_file(0)
    assert calls == expected
