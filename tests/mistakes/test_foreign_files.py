"""batchq deletes and replaces only the files that it has made."""

import os

import pytest

import batchq
from batchq import ConfigError
from batchq.system.pidfile import PidFile


def import_rows(spool, *options):
    return spool.run("import", spool.write("a.csv", "n\n1\nmany\n"), "--job", "load", "--types", "n:int", *options)


def write_old_file(path):
    path.parent.mkdir(exist_ok=True)
    path.write_text("{}")
    os.utime(path, (0, 0))
    return path


def test_state_folder_keeps_the_users_old_files(spool):
    names = ["export.json", "prices.table", f"{'a' * 32}.json", f"{'a' * 32}.json.rows"]
    files = [write_old_file(spool.folder / "state" / name) for name in names]
    import_rows(spool, "--state-dir", "state")
    assert [file.exists() for file in files] == [True, True, False, False]


def test_rejects_are_written_to_a_pipe(spool):
    os.mkfifo(pipe := spool.folder / "out.csv")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        import_rows(spool, "--rejects", "out.csv")
        assert b"many" in reader.read()
    assert pipe.is_fifo()


def test_pipe_without_a_reader_is_refused_with_a_remedy(spool):
    os.mkfifo(spool.folder / "out.csv")
    import_rows(spool, "--rejects", "out.csv").ended(2, "keep a program reading")


@pytest.mark.parametrize("option", ["--rejects", "--failed"])
def test_link_is_not_replaced(spool, option):
    (link := spool.folder / "out.csv").symlink_to(spool.write("empty", ""))
    assert import_rows(spool, option, "out.csv").code == 2
    assert link.is_symlink()


def test_file_that_only_starts_like_a_rejects_file_stays(spool):
    text = '{"file":"photo.jpg","size":1}\n'
    assert import_rows(spool, "--rejects", spool.write("index.ndjson", text)).code == 2
    assert (spool.folder / "index.ndjson").read_text() == text


def test_pid_file_replaces_no_other_content(tmp_path):
    file = write_old_file(tmp_path / "settings.json")
    with pytest.raises(ConfigError, match="not a pid file"):
        PidFile(str(file)).take()
    assert file.read_text() == "{}"


def test_repair_of_a_spool_keeps_the_users_notes(spool):
    file = write_old_file(spool.folder / spool.store.path / "FORMAT.md")
    spool.run("spool", "check", "--repair")
    assert file.exists()


def test_resume_folder_keeps_the_users_function_json(tmp_path):
    tmp_path.chmod(0o700)
    (tmp_path / "function.json").write_text('{"bindings": []}')
    with pytest.raises(ConfigError, match="did not write"):
        list(batchq.map(abs, [1], resume=tmp_path))
