"""The spool directory: creation, permissions, symbolic links and supported file systems."""

import os
import stat
import sys
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from batchq.errors import ConfigError, StoreCorrupt, StoreError, StoreUnavailable, StoreVersion
from batchq.spool import SpoolStore, drop
from batchq.spool.disk import fs
from tests.support.spools import Q, a_job, claim_all, run


@pytest.mark.slow_variants("63|511")
@pytest.mark.process
@pytest.mark.parametrize("umask", [0o000, 0o077, 0o777])
def test_files_and_directories_are_private_under_any_umask(tmp_path: Path, umask: int) -> None:
    code = f"""
    import os, sys
    os.umask({umask:#o})
    from batchq.spool import SpoolStore, drop
    from batchq.job import NewJob
    store = SpoolStore(sys.argv[1])
    waiter = store.wake_waiter(["mail"])
    waiter.arm()
    store.enqueue("mail", [NewJob("a", b'{{"job":"x"}}')])
    drop(sys.argv[1], [("mail", NewJob("b", b'{{"job":"x"}}'))])
    os._exit(0)  # leaves queue.db-wal and -shm behind
    """
    spool = tmp_path / "deep" / "s"
    done = run(code, str(spool))
    assert done.returncode == 0, done.stderr
    found = {path.relative_to(tmp_path): path.lstat() for path in tmp_path.rglob("*")}
    assert {Path("deep/s/queue.db-wal"), Path("deep/s/queue.db-shm"), Path("deep/s/gate")} <= set(found)
    for path, status in found.items():
        expected = 0o700 if stat.S_ISDIR(status.st_mode) else 0o600
        assert stat.S_IMODE(status.st_mode) == expected, (str(path), oct(status.st_mode))


def test_world_writable_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "s").mkdir()
    (tmp_path / "s").chmod(0o777)
    with pytest.raises(ConfigError, match=r"s: expected a private directory, found mode 0777; run chmod o-w"):
        SpoolStore(tmp_path / "s")
    with pytest.raises(ConfigError, match="0777"):
        drop(tmp_path / "s", [(Q, a_job())])


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a directory's owner")
def test_directory_of_another_user_is_refused(tmp_path: Path) -> None:
    (tmp_path / "s").mkdir(mode=0o700)
    os.chown(tmp_path / "s", 12345, -1)
    with pytest.raises(ConfigError, match=r"uid 0 or root, found 12345"):
        SpoolStore(tmp_path / "s")


def test_directory_with_unrelated_files_is_refused(tmp_path: Path) -> None:
    """`spool:.` must not turn a project directory into a spool."""
    (tmp_path / "setup.py").touch()
    with pytest.raises(ConfigError, match=r"expected an empty or new directory, found 'setup.py' and no FORMAT"):
        SpoolStore(tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["setup.py"]


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_path_that_cannot_be_created_is_refused() -> None:
    """Below /proc, mkdir reports a missing parent even though the parent exists."""
    with pytest.raises(StoreUnavailable, match="/proc/nope"):
        SpoolStore("/proc/nope/spool")


def test_regular_file_is_refused_as_a_spool(tmp_path: Path) -> None:
    (tmp_path / "s").touch()
    with pytest.raises(ConfigError, match="expected a directory, found a file"):
        SpoolStore(tmp_path / "s")


def test_partly_created_spool_is_completed(tmp_path: Path) -> None:
    (tmp_path / "s" / "inbox" / "tmp").mkdir(parents=True)
    (tmp_path / "s" / "FORMAT.123.abcd").touch()
    store = SpoolStore(tmp_path / "s")
    store.enqueue(Q, [a_job("a")])
    store.close()
    assert (tmp_path / "s" / "FORMAT").read_bytes() == b"batchq-spool 1\n"


def test_newer_format_version_is_refused(tmp_path: Path) -> None:
    SpoolStore(tmp_path / "s").close()
    (tmp_path / "s" / "FORMAT").write_bytes(b"batchq-spool 2\n")
    with pytest.raises(StoreVersion, match="has format 2, this batchq reads format 1"):
        SpoolStore(tmp_path / "s")
    with pytest.raises(StoreVersion):
        drop(tmp_path / "s", [(Q, a_job())])
    assert os.listdir(tmp_path / "s" / "inbox" / "new") == []


@pytest.mark.parametrize("text", [b"", b"batchq-spool one\n", b"batchq-spool 1", b"x" * 10_000])
def test_malformed_format_file_is_refused(tmp_path: Path, text: bytes) -> None:
    SpoolStore(tmp_path / "s").close()
    (tmp_path / "s" / "FORMAT").write_bytes(text)
    with pytest.raises(StoreCorrupt, match="expected the line 'batchq-spool 1'"):
        SpoolStore(tmp_path / "s")


def test_spool_opens_after_a_hard_link_backup(tmp_path: Path) -> None:
    SpoolStore(tmp_path / "s").close()
    os.link(tmp_path / "s" / "FORMAT", tmp_path / "FORMAT")
    SpoolStore(tmp_path / "s").close()


def test_database_without_a_format_file_is_refused(tmp_path: Path) -> None:
    SpoolStore(tmp_path / "s").close()
    (tmp_path / "s" / "FORMAT").unlink()
    with pytest.raises(StoreCorrupt, match=r"has a queue\.db but no FORMAT"):
        SpoolStore(tmp_path / "s")


@pytest.mark.parametrize("make_folder", [False, True])
def test_make_false_reads_a_missing_spool_as_empty_and_creates_nothing(tmp_path: Path, make_folder: bool) -> None:
    if make_folder:
        (tmp_path / "s").mkdir()
    store = SpoolStore(tmp_path / "s", make=False)
    assert (store.queues(), store.masters(), store.get(Q, "a")) == ([], [], None)
    assert store.stats(Q).counts["pending"] == 0
    with pytest.raises(StoreUnavailable, match="expected a spool, found none"):
        store.enqueue(Q, [a_job()])
    store.close()
    assert [path.name for path in tmp_path.rglob("*")] == ["s"] * make_folder


def test_make_false_refuses_a_directory_with_unrelated_files(tmp_path: Path) -> None:
    (tmp_path / "setup.py").touch()
    with pytest.raises(ConfigError, match=r"found 'setup.py' and no FORMAT"):
        SpoolStore(tmp_path, make=False)


def test_relative_path_survives_a_chdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    store = SpoolStore("s")
    store.before_fork()
    monkeypatch.chdir("/")
    store.enqueue(Q, [a_job("a")])
    assert store.path == str(tmp_path / "s")
    store.close()
    assert (tmp_path / "s" / "queue.db").stat().st_size > 0


def test_spool_removed_while_open_raises_an_error(tmp_path: Path) -> None:
    """SQLite would keep writing to the unreachable files."""
    store = SpoolStore(tmp_path / "s")
    store.enqueue(Q, [a_job("a")])
    (tmp_path / "s").rename(tmp_path / "elsewhere")
    with pytest.raises(StoreUnavailable, match="was removed or replaced while it was open"):
        store.enqueue(Q, [a_job("b")])
    (tmp_path / "elsewhere").rename(tmp_path / "s")
    assert [claim.id for claim in claim_all(store, "w1")] == ["a"]
    store.close()


MOUNTS = """\
21 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
22 21 0:20 / /mnt/share rw - nfs4 server:/export rw
23 22 0:21 / /mnt/share/local\\040disk rw - xfs /dev/sdb rw
24 21 0:22 / /home/me rw - fuse.sshfs me@host: rw
25 21 0:23 / /data rw - tmpfs tmpfs rw
26 21 0:24 / /data rw - 9p host rw
"""


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/var/spool", "ext4"),
        ("/mnt/share", "nfs4"),
        ("/mnt/share/a/b", "nfs4"),
        ("/mnt/shared", "ext4"),
        ("/mnt/share/local disk/s", "xfs"),
        ("/home/me/s", "fuse.sshfs"),
        ("/data/s", "9p"),
    ],
)
def test_file_system_type_comes_from_the_nearest_mount(path: str, kind: str) -> None:
    assert fs.kind_of_fs(path, MOUNTS) == kind


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux supports both detection methods")
@pytest.mark.parametrize("path", ["/", "/proc/self", "/dev/shm"])
def test_file_system_type_is_detected_on_macos(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kind, named = fs.kind_of_fs(path), psutil.disk_partitions(all=True)
    monkeypatch.setattr(sys, "platform", "darwin")
    assert fs.kind_of_fs(path) == kind != ""
    share = named[0]._replace(mountpoint="/Volumes/share", fstype="smbfs")
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: [*named, share])
    assert fs.is_remote(fs.kind_of_fs("/Volumes/share/spool"))


def test_database_on_a_remote_file_system_is_refused_but_the_inbox_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fs, "kind_of_fs", lambda path, table=None: "nfs4")
    with pytest.raises(StoreError, match=r"is on nfs4, where SQLite's locks and shared memory are unreliable"):
        SpoolStore(tmp_path / "s")
    assert drop(tmp_path / "s", [(Q, a_job())])


@pytest.mark.parametrize(
    "kind", ["nfs", "nfs4", "fuse.sshfs", "fuseblk", "virtiofs", "cifs", "smbfs", "9p", "ceph", "macfuse"]
)
def test_remote_file_systems_are_recognized(kind: str) -> None:
    assert fs.is_remote(kind)


@pytest.mark.parametrize("kind", ["ext4", "xfs", "btrfs", "tmpfs", "overlay", "zfs", "apfs", "f2fs", ""])
def test_local_file_systems_are_not_remote(kind: str) -> None:
    assert not fs.is_remote(kind)


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a link to another user")


@pytest.fixture(params=["store", "fallback"])
def enqueue(request):
    def to_store(path):
        with closing(SpoolStore(path)) as store:
            store.enqueue(Q, [a_job()])

    return to_store if request.param == "store" else lambda path: drop(path, [(Q, a_job())])


def foreign_link(link, target):
    target.mkdir(mode=0o700)
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(target)
    os.lchown(link, 12345, 12345)


@pytest.mark.parametrize("half_created", [False, True])
def test_new_directories_are_synced_in_their_parents(tmp_path, monkeypatch, enqueue, half_created):
    root = tmp_path / "a/b/spool"
    if half_created:
        (root / "inbox/new").mkdir(parents=True)
    synced = set()
    monkeypatch.setattr(fs, "flush_dir", lambda path: synced.update(entry.path for entry in os.scandir(path)))
    enqueue(root)
    assert {str(path) for path in tmp_path.rglob("*") if path.is_dir()} <= synced


@needs_root
@pytest.mark.parametrize("name", ["", "inbox", "inbox/new", "inbox/tmp", "inbox/sent", "waiting", "ballast"])
def test_link_of_another_user_is_refused(tmp_path, enqueue, name):
    foreign_link(tmp_path / "spool" / name, tmp_path / "target")
    (tmp_path / "own").symlink_to("spool")
    for path in (tmp_path / "spool", tmp_path / "own", fs.real_path(f"{tmp_path}/spool/")):
        with pytest.raises(ConfigError, match=r"symbolic link owned by another user \(uid 12345\)"):
            enqueue(path)
    assert os.listdir(tmp_path / "target") == []


@needs_root
def test_link_above_the_spool_is_refused_only_in_a_world_writable_directory(tmp_path, enqueue):
    foreign_link(tmp_path / "app/current", tmp_path / "release")
    enqueue(tmp_path / "app/current/spool")
    (tmp_path / "app").chmod(0o1777)
    with pytest.raises(ConfigError, match="another user"):
        enqueue(tmp_path / "app/current/spool")


def test_own_link_is_followed(tmp_path, enqueue):
    (tmp_path / "spool").symlink_to("target")
    enqueue(tmp_path / "spool")
    assert (tmp_path / "target/FORMAT").exists()
