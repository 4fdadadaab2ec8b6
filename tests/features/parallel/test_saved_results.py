"""The folder of `resume`."""

import fcntl
import json
import os

import pytest

from batchq import ConfigError
from batchq.features.parallel.fingerprint import Fingerprints
from batchq.features.parallel.saved_results import open_saved_results
from tests.support.dependencies import require


def define(source):
    names = {"__name__": "__main__"}
    exec(source, names)
    return names["f"]


def test_changed_function_is_refused_only_if_there_are_results(tmp_path):
    source = "K = 1\ndef f(x): return x + K"
    for one in (source.replace("1", "0"), source):
        with open_saved_results(tmp_path / "run", define(one)) as saved:
            name = saved.name_of((5,))
    with open_saved_results(tmp_path / "run", define(source)) as saved:
        saved.writer.save(name, 6)
    changed = define(source.replace("1", "2"))
    with pytest.raises(ConfigError, match=r"before a change to K\."), open_saved_results(tmp_path / "run", changed):
        pass
    (tmp_path / "run/function.json").unlink()
    with open_saved_results(tmp_path / "run", changed) as saved:
        assert saved.load(saved.name_of((5,))) == 6
        assert not saved.has(saved.name_of((5,)))


@pytest.mark.parametrize("mode", [0o770, 0o707, 0o1777])
def test_folder_that_others_can_write_is_refused(tmp_path, mode):
    tmp_path.chmod(mode)
    with pytest.raises(ConfigError, match="another user can write"), open_saved_results(tmp_path, abs):
        pass


def test_folder_serves_one_map_at_a_time(tmp_path, monkeypatch):
    monkeypatch.setattr("batchq.features.parallel.saved_results.LOCK_WAIT_S", 0)
    with (
        open_saved_results(tmp_path / "run", abs),
        pytest.raises(ConfigError, match="another map"),
        open_saved_results(tmp_path / "run", abs),
    ):
        pass


def test_lock_of_another_host_excludes_a_map(tmp_path, monkeypatch):
    monkeypatch.setattr("batchq.features.parallel.saved_results.LOCK_WAIT_S", 0)
    with open_saved_results(tmp_path, abs):
        pass
    descriptor = os.open(tmp_path / "lock", os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with pytest.raises(ConfigError, match="another map"), open_saved_results(tmp_path, abs):
        pass
    os.close(descriptor)


def test_only_large_results_have_files_of_their_own(tmp_path):
    results = [*range(100), b"x" * 10_000]
    with open_saved_results(tmp_path, abs) as saved:
        names = [saved.name_of((n,)) for n in range(101)]
        for name, result in zip(names, results, strict=True):
            saved.writer.save(name, result)
    assert {*os.listdir(tmp_path)} == {"batchq-classes.json", "function.json", "lock", "log.pickle", names[-1]}
    with open_saved_results(tmp_path, abs) as saved:
        assert [saved.load(name) for name in names if saved.has(name)] == results


def test_torn_entry_of_the_log_costs_only_its_result(tmp_path):
    log = tmp_path / "log.pickle"
    with open_saved_results(tmp_path, abs) as saved:
        for name in "abcd":
            saved.writer.save(name, name * 20)
            if name in "bd":
                os.truncate(log, log.stat().st_size - 4)
    with open_saved_results(tmp_path, abs) as saved:
        saved.writer.save("e", "e")
    with open_saved_results(tmp_path, abs) as saved:
        assert [saved.load(name)[0] for name in "abcde" if saved.has(name)] == ["a", "c", "e"]


def test_values_that_cannot_be_compared_are_named_once_if_results_are_reused(tmp_path, caplog):
    source = "import hashlib, struct\nKEYED, FORM = hashlib.blake2b(key=b'%d'), struct.Struct('i')\n"
    source += "def f(x): return KEYED, FORM"
    with open_saved_results(tmp_path, define(source % 1)) as saved:
        saved.writer.save(saved.name_of((1,)), 1)
    assert not caplog.records
    with open_saved_results(tmp_path, define(source % 2)) as saved:
        assert [saved.has(saved.name_of((n,))) for n in (1, 2)] == [True, False]
    [record] = caplog.records
    assert (record.batchq["event"], record.batchq["values"]) == ("resume_cannot_compare", "FORM, KEYED")


@pytest.fixture
def function_that_logs():
    require("loguru")
    return define("from loguru import logger\ndef f(x): logger.info(x)")


def test_state_of_a_loguru_logger_is_not_a_change(tmp_path, function_that_logs, request):
    from loguru import logger

    with open_saved_results(tmp_path, function_that_logs) as saved:
        saved.writer.save(saved.name_of((5,)), 6)
    sink = logger.add(print)
    request.addfinalizer(lambda: logger.remove(sink))
    with open_saved_results(tmp_path, function_that_logs) as saved:
        assert saved.load(saved.name_of((5,))) == 6


def test_folder_whose_digests_include_a_loguru_logger_still_resumes(tmp_path, function_that_logs):
    with open_saved_results(tmp_path, function_that_logs) as saved:
        saved.writer.save(saved.name_of((5,)), 6)
    record = tmp_path / "function.json"
    older = Fingerprints().of_function(function_that_logs, version=2)
    assert older != json.loads(record.read_text())
    record.write_text(json.dumps(older))
    with open_saved_results(tmp_path, function_that_logs) as saved:
        assert saved.load(saved.name_of((5,))) == 6
