"""The decision of `-n MIN:MAX`, and how the setting is read."""

import pytest

from batchq import App, ConfigError
from batchq.core.config import load
from batchq.master.autoscale import SHRINK_CHECKS, Load, Trend, decide


def sizes(workers, loads, low=2, high=16):
    """Return the number of workers after each check."""
    trend, found = Trend(), []
    for running, waiting in loads:
        workers, trend = decide(workers, low, high, Load(min(running, workers), waiting), trend)
        found.append(workers)
    return found


def test_a_backlog_doubles_the_pool_up_to_its_maximum():
    assert sizes(2, [(99, 1000)] * 6, high=12) == [2, 4, 8, 12, 12, 12]


def test_the_pool_grows_only_by_what_the_waiting_jobs_need():
    assert sizes(8, [(8, 3), (8, 3), (11, 0), (11, 0)]) == [8, 11, 11, 11]


def test_jobs_that_wait_at_single_checks_add_no_workers():
    assert set(sizes(2, [(2, 50), (2, 0)] * 10)) == {2}


@pytest.mark.parametrize(("running", "expected"), [(0, [8, 4, 2, 2, 2]), (5, [10, 7, 6, 5, 5])])
def test_spare_workers_are_halved_until_the_load_or_the_minimum_is_reached(running, expected):
    found = sizes(16, [(running, 0)] * 5 * SHRINK_CHECKS)
    assert set(found[: SHRINK_CHECKS - 1]) == {16}
    assert found[SHRINK_CHECKS - 1 :: SHRINK_CHECKS] == expected


def test_the_pool_keeps_the_workers_of_a_recurring_peak():
    loads = ([(0, 0)] * (SHRINK_CHECKS // 2) + [(6, 0)]) * 20
    assert sizes(16, loads)[-1] == min(sizes(16, loads)) == 6


def test_a_size_that_was_set_by_a_signal_returns_to_the_range():
    assert [sizes(workers, [(0, 0)])[0] for workers in (1, 5, 17)] == [2, 5, 16]


def test_every_source_takes_a_range(tmp_path):
    (tmp_path / "pyproject.toml").write_text('[tool.batchq]\nprocesses = "3:5"\n')
    settings = load(environ={}, cwd=tmp_path)
    assert settings.process_bounds == (3, 5)
    assert settings.effective()[0][:2] == ("processes", "3:5")
    assert load(environ={"BATCHQ_PROCESSES": "2:16"}, cwd=tmp_path).process_bounds == (2, 16)
    assert App("memory:", processes="1:256").settings.process_bounds == (1, 256)
    assert [load({"processes": text}, environ={}, cwd=tmp_path).processes for text in ("4", "4:4")] == [4, 4]


@pytest.mark.parametrize("text", ["16:2", "0:4", "2:257", "2:", ":4", "1:2:3", "a:b", "-1:4"])
def test_an_invalid_range_is_refused(text):
    with pytest.raises(ConfigError, match=r"not a valid range from 1 to 256 \(from -n\); use MIN:MAX"):
        load({"processes": text})
