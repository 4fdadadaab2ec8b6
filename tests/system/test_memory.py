"""Tests for the kernel's count of out-of-memory kills and the OOM score adjustment."""

from __future__ import annotations

from pathlib import Path

import pytest

from batchq.system.memory import HIGHEST, WORKER_OOM_OFFSET, KillCount, hint, raise_oom_score


@pytest.mark.parametrize(
    ("own", "place"),
    [
        ("0::/system.slice/batchq.service\n", "system.slice/batchq.service/memory.events"),
        ("0::/kubepods/pod1/c2\n", "memory.events"),
        ("9:name=systemd:/\n4:cpu,memory:/docker/abc\n0::/\n", "memory/docker/abc/memory.oom_control"),
        ("4:memory:/docker/abc\n", "memory/memory.oom_control"),
    ],
    ids=["cgroup v2", "cgroup v2 in a container", "cgroup v1", "cgroup v1 in a container"],
)
def test_kill_count_is_found_and_each_increase_is_reported_once(tmp_path: Path, own: str, place: str) -> None:
    (tmp_path / "own").write_text(own)
    file = tmp_path / place
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("low 0\noom 7\noom_kill 2\noom_group_kill 5\n")
    count = KillCount(tmp_path, tmp_path / "own")
    assert count.has_grown() is False
    file.write_text("low 0\noom 8\noom_kill 3\noom_group_kill 5\n")
    assert count.has_grown() is True
    assert count.has_grown() is False
    file.unlink()
    assert count.has_grown() is None


def test_kill_count_is_unknown_without_a_cgroup_counter(tmp_path: Path) -> None:
    assert KillCount(tmp_path, tmp_path / "none").has_grown() is None
    (tmp_path / "own").write_text("0::/x\n")
    assert KillCount(tmp_path, tmp_path / "own").has_grown() is None
    (tmp_path / "memory.events").write_text("low 0\n")
    assert KillCount(tmp_path, tmp_path / "own").has_grown() is None


def test_sigkill_explanation_differs_for_oom_other_and_unknown_causes() -> None:
    assert len({hint(True), hint(False), hint(None)}) == 3


def test_oom_score_adjustment_is_raised_up_to_the_maximum(tmp_path: Path) -> None:
    file = tmp_path / "oom_score_adj"
    for before, after in ((0, WORKER_OOM_OFFSET), (-500, WORKER_OOM_OFFSET - 500), (900, HIGHEST), (1000, HIGHEST)):
        file.write_text(f"{before}\n")
        raise_oom_score(file)
        assert int(file.read_text()) == after
    raise_oom_score(tmp_path / "none")
