"""A spool that cannot keep jobs is reported when its store opens. tests/containers shows this in real containers."""

import logging
import tempfile

import pytest

from batchq import App, ConfigError, StoreUnavailable
from batchq.admin.checks.spool import check_spool
from batchq.spool.disk import fs
from tests.support.servers import free_port


@pytest.fixture
def logged(caplog, monkeypatch):
    """A function that returns the `why` of each logged event with a name."""
    monkeypatch.setattr(logging.getLogger("batchq"), "propagate", True)
    return lambda event: [one.batchq["why"] for one in caplog.records if one.getMessage().startswith(event)]


@pytest.fixture
def container(tmp_path, monkeypatch):
    """A folder that seems to be a container's root, with a volume and a temporary folder."""
    root = tmp_path.resolve()
    monkeypatch.setattr(fs, "_mounts", lambda table: [("/", "overlay"), (str(root / "volume"), "ext4")])
    (root / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(root / "tmp"))
    return root


def problems(app):
    return [one.text for one in check_spool(app.settings, "spool") if "own layer" in one.text]


def test_spool_in_a_containers_layer_is_reported_once_and_takes_jobs(container, logged):
    with App(spool=container / "spool") as app:
        assert len(problems(app)) == 1
        app.enqueue("work")
        app.close()
        app.enqueue("work")
        assert app.store.stats("default").counts["pending"] == 2
    [why] = logged("spool_in_container")
    assert f"{container}/spool is in a container's own layer" in why


@pytest.mark.parametrize(
    ("path", "settings"),
    [("volume/spool", {}), ("tmp/spool", {}), ("link/spool", {}), ("spool", {"fallback_ephemeral": True})],
)
def test_lasting_temporary_or_accepted_spool_is_not_reported(container, logged, path, settings):
    (container / "volume").mkdir()
    (container / "link").symlink_to("volume")
    with App(spool=container / path, **settings) as app:
        app.enqueue("work")
        assert problems(app) == []
    assert logged("spool_in_container") == []


def test_default_spool_is_not_created_in_a_containers_layer(container, monkeypatch):
    monkeypatch.delenv("BATCHQ_SPOOL", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(container / "state"))
    with App() as app:
        with pytest.raises(ConfigError, match=r"own layer.*BATCHQ_URL.*fallback_ephemeral"):
            app.enqueue("work")
        with app.testing():
            app.enqueue("work")
    assert not (container / "state").exists()
    for settings in {"fallback_ephemeral": True}, {}:
        with App(**settings) as app:
            assert app.enqueue("work").created


def test_tests_and_readers_do_not_report_the_spool(container, logged):
    with App(spool=container / "spool") as app:
        with app.testing():
            app.enqueue("work")
        app.never_create_spool()
        assert app.store.queues() == []
    assert logged("spool_in_container") == []


def open_to_all(folder):
    folder.chmod(0o777)
    return f"use a new folder inside it, such as {folder}/spool", lambda: folder.chmod(0o700)


def with_other_files(folder):
    (folder / "notes.txt").touch()
    return "found 'notes.txt' and no FORMAT", (folder / "notes.txt").unlink


@pytest.mark.parametrize("damage", [open_to_all, with_other_files])
def test_unusable_fallback_is_reported_at_once_and_works_after_a_repair(tmp_path, logged, damage):
    (folder := tmp_path.resolve() / "volume").mkdir()
    expected, repair = damage(folder)
    url = f"redis://127.0.0.1:{free_port()}/0"
    with App(url, spool=folder, fallback_ephemeral=True, enqueue_timeout=0.05) as app:
        assert app.store.traits.kind == "redis"
        [why] = logged("fallback_off")
        assert expected in why
        with pytest.raises(StoreUnavailable, match="the fallback spool also failed"):
            app.enqueue("work")
        repair()
        assert app.enqueue("work").spooled


def test_new_folder_inside_an_open_volume_is_a_usable_fallback(tmp_path, logged):
    (volume := tmp_path / "volume").mkdir()
    volume.chmod(0o777)
    url = f"redis://127.0.0.1:{free_port()}/0"
    with App(url, spool=volume / "spool", fallback_ephemeral=True, enqueue_timeout=0.05) as app:
        assert app.enqueue("work").spooled
    assert logged("fallback_off") == []
    # Another folder would leave the spooled job behind.
    (volume / "spool").chmod(0o777)
    assert fs.fault_of_dir(str(volume / "spool")).endswith("run chmod o-w on it")


def test_pool_does_not_name_a_fallback_that_it_cannot_use(redis_rig):
    (folder := redis_rig.folder / "volume").mkdir()
    folder.chmod(0o777)
    redis_rig.app("")
    pool = redis_rig.start("--fallback-ephemeral", "--spool", str(folder), n=1)
    [warning] = redis_rig.until(lambda: pool.lines("fallback_off"), "the pool has warned")
    assert "mode 0777" in warning
    assert "fallback=none" in pool.lines("started")[0]
