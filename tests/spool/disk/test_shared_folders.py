"""Folders that Docker Desktop and WSL share with their host. Only the type of their file system is imitated."""

from contextlib import closing

import pytest

from batchq import ConfigError
from batchq.features.parallel.saved_results import open_saved_results
from batchq.spool.disk import fs
from batchq.spool.store import SpoolStore


def test_spool_on_a_docker_desktop_mount_works_with_a_warning(tmp_path, monkeypatch):
    with closing(SpoolStore(tmp_path / "spool")) as store:
        assert store.warnings() == []
    monkeypatch.setattr(fs, "kind_of_fs", lambda path, table=None: "fakeowner")
    with closing(SpoolStore(tmp_path / "spool")) as store:
        [warning] = store.warnings()
        assert "use a named volume" in warning
        assert store.warnings(only_urgent=True) == []


@pytest.mark.parametrize("kind", ["9p", "drvfs"])
def test_folder_on_a_windows_drive_is_refused_with_advice_to_move_it(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(fs, "kind_of_fs", lambda path, table=None: kind)
    tmp_path.chmod(0o777)
    advice = f"it is on {kind}, .* use a local disk"
    with pytest.raises(ConfigError, match=advice):
        SpoolStore(tmp_path)
    with pytest.raises(ConfigError, match=advice), open_saved_results(tmp_path, abs):
        pass


def test_relative_resume_folder_on_a_windows_drive_gets_the_same_advice(tmp_path, monkeypatch):
    monkeypatch.setattr(fs, "_mounts", lambda table: [("/", "ext4"), (str(tmp_path), "9p")])
    monkeypatch.chdir(tmp_path)
    tmp_path.chmod(0o777)
    with pytest.raises(ConfigError, match="it is on 9p"), open_saved_results(".", abs):
        pass


def test_resume_folder_on_nfs_only_needs_another_mode(tmp_path, monkeypatch):
    monkeypatch.setattr(fs, "kind_of_fs", lambda path, table=None: "nfs4")
    tmp_path.chmod(0o775)
    with pytest.raises(ConfigError, match="with the mode 700"), open_saved_results(tmp_path, abs):
        pass
