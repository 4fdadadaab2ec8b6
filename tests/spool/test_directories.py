"""A spool's directories are durable before it accepts a job, and another user cannot redirect them."""

import os
from contextlib import closing

import pytest

from batchq.errors import ConfigError
from batchq.spool import SpoolStore, drop
from batchq.spool.disk import fs
from tests.support.spools import Q, a_job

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
