"""Permissions of a spool whose inbox is shared with a group."""

import os
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from batchq.core.storage.store import Ingested
from batchq.errors import ConfigError
from batchq.spool import SpoolStore
from batchq.spool.disk.layout import Layout, prepare
from batchq.spool.disk.share import share, unshare
from batchq.spool.inbox import Inbox
from batchq.spool.tools.check import check
from tests.support.spools import ingest

MEMBER, OUTSIDER, GROUP = 12345, 12346, 12347

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")


@pytest.fixture
def layout() -> Iterator[Layout]:
    """Create a spool outside pytest's temporary directory, which other users cannot enter."""
    folder = Path(tempfile.mkdtemp(prefix="batchq-share-"))
    folder.chmod(0o711)
    (folder / "job.json").write_text('{"job":"send","queue":"mail"}')
    yield prepare(str(folder / "spool"), ledger=True)
    shutil.rmtree(folder)


def modes(layout: Layout) -> dict[str, int]:
    """Return the modes of the directories that give access to the group or to others."""
    root = Path(layout.root)
    found = {str(path.relative_to(root)): path.lstat().st_mode for path in (root, *root.rglob("*"))}
    return {name: stat.S_IMODE(mode) for name, mode in found.items() if stat.S_ISDIR(mode) and mode & 0o077}


def succeeds_as(layout: Layout, user: int, line: str, group: int = GROUP) -> bool:
    """Run a shell command as the user in the spool's parent directory, and return whether it succeeded."""
    done = subprocess.run(
        ["sh", "-euc", f"umask 027; {line}"],
        cwd=os.path.dirname(layout.root),
        user=user,
        group=group,
        extra_groups=[],
        capture_output=True,
        check=False,
    )
    return done.returncode == 0


DROP = "cp job.json spool/inbox/tmp/x && mv spool/inbox/tmp/x spool/inbox/new/x"


@pytest.mark.process
@needs_root
def test_group_members_can_only_add_inbox_files(layout: Layout) -> None:
    store = SpoolStore(layout.root)
    assert not succeeds_as(layout, MEMBER, DROP)
    share(layout, str(GROUP))
    assert modes(layout) == {".": 0o710, "inbox": 0o710, "inbox/tmp": 0o3770, "inbox/new": 0o3770}
    assert succeeds_as(layout, MEMBER, DROP)
    assert ingest(store) == Ingested(1, 1, 0)
    for line in (
        "ls spool",
        "ls spool/inbox",
        "cat spool/FORMAT",
        "touch spool/x",
        "ls spool/inbox/bad",
        "cat spool/queue.db",
    ):
        assert not succeeds_as(layout, MEMBER, line), line
    assert not succeeds_as(layout, OUTSIDER, DROP, group=OUTSIDER)
    # The check neither reports nor repairs the shared modes.
    assert [finding for finding in check(layout.root, repair=True) if "gives other users access" in finding.text] == []
    assert succeeds_as(layout, MEMBER, DROP)
    unshare(layout)
    assert modes(layout) == {}
    assert not succeeds_as(layout, MEMBER, DROP)
    # After unshare, the member's file is rejected like any other user's.
    assert ingest(store) == Ingested(0, 0, 1)
    store.close()


@pytest.mark.process
@needs_root
def test_member_cannot_remove_or_replace_files_of_other_users(layout: Layout) -> None:
    share(layout, str(GROUP))
    Path(layout.new, "own").write_text('{"job":"own"}')
    assert succeeds_as(layout, MEMBER, DROP)
    other = MEMBER + 10
    assert succeeds_as(layout, other, "cp job.json spool/inbox/tmp/y")
    for line in (
        "rm -f spool/inbox/new/x",
        "mv -f spool/inbox/tmp/y spool/inbox/new/x",
        "mv -f spool/inbox/new/own spool/inbox/tmp/z",
        "rm -f spool/inbox/new/own",
    ):
        assert not succeeds_as(layout, other, line), line
    assert succeeds_as(layout, MEMBER, "rm spool/inbox/new/x")
    assert sorted(os.listdir(layout.new)) == ["own"]


@pytest.mark.process
@needs_root
def test_directory_that_the_owner_cannot_reject_is_hidden_and_not_counted_as_waiting(layout: Layout) -> None:
    owner = MEMBER + 20
    for path in (Path(layout.root), *Path(layout.root).rglob("*")):
        os.chown(path, owner, owner)
    share(layout, str(GROUP))
    assert succeeds_as(layout, MEMBER, f"{DROP}; mkdir -m 700 spool/inbox/new/folder; touch spool/inbox/new/folder/y")
    inbox = Inbox(layout.root)
    os.seteuid(owner)
    try:
        [taken] = inbox.take(10, bool)
        inbox.delete(taken)
        waiting, found = list(inbox.waiting()), check(layout.root)
    finally:
        os.seteuid(0)
    assert taken.endswith("-x")
    [left] = os.listdir(layout.new)
    assert left.startswith(".")
    assert left.endswith("-folder")
    assert not waiting
    assert any("begin with a dot" in one.text for one in found), found


@needs_root
def test_file_of_another_group_is_rejected(layout: Layout) -> None:
    store = SpoolStore(layout.root)
    share(layout, str(GROUP))
    file = Path(layout.new, "a.json")
    shutil.copy(Path(layout.root).parent / "job.json", file)
    os.chown(file, OUTSIDER, OUTSIDER)
    assert ingest(store) == Ingested(0, 0, 1)
    store.close()


@pytest.mark.parametrize("group", ["no-such-group", str(2**32 - 1), str(2**40), "²", "-1"])
def test_unknown_group_is_refused(layout: Layout, group: str) -> None:
    """chown treats 2**32 - 1 as a request to leave the group unchanged."""
    with pytest.raises(ConfigError, match=f"'{group}' is not a group on this host"):
        share(layout, group)
    assert modes(layout) == {}
