"""Tests for a container's memory, the kernel's count of out-of-memory kills and the OOM score adjustment."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from batchq.system import memory
from batchq.system.memory import HIGHEST, WORKER_OOM_OFFSET, ContainerMemory, KillCount, hint, raise_oom_score


@pytest.fixture(autouse=True)
def cgroup_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(memory, "OWN_CGROUP", tmp_path / "own")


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
    count = KillCount()
    assert count.has_grown() is False
    file.write_text("low 0\noom 8\noom_kill 3\noom_group_kill 5\n")
    assert count.has_grown() is True
    assert count.has_grown() is False
    file.unlink()
    assert count.has_grown() is None


def test_kill_count_is_unknown_without_a_cgroup_counter(tmp_path: Path) -> None:
    assert KillCount().has_grown() is None
    (tmp_path / "own").write_text("0::/x\n")
    assert KillCount().has_grown() is None
    (tmp_path / "memory.events").write_text("low 0\n")
    assert KillCount().has_grown() is None


def test_sigkill_explanation_differs_for_oom_other_and_unknown_causes() -> None:
    assert len({hint(True), hint(False), hint(None)}) == 3


def test_oom_score_adjustment_is_raised_up_to_the_maximum(tmp_path: Path) -> None:
    file = tmp_path / "oom_score_adj"
    for before, after in ((0, WORKER_OOM_OFFSET), (-500, WORKER_OOM_OFFSET - 500), (900, HIGHEST), (1000, HIGHEST)):
        file.write_text(f"{before}\n")
        raise_oom_score(file)
        assert int(file.read_text()) == after
    raise_oom_score(tmp_path / "none")


def test_container_is_watched_only_if_the_kernel_would_kill_all_of_its_processes(tmp_path: Path) -> None:
    assert ContainerMemory.find() is None
    (tmp_path / "own").write_text("0::/pod/app\n")
    (tmp_path / "memory.oom.group").write_text("1\n")
    assert ContainerMemory.find() == ContainerMemory(tmp_path)
    own = tmp_path / "pod/app"
    own.mkdir(parents=True)
    (own / "memory.oom.group").write_text("0\n")
    assert ContainerMemory.find() is None
    (own / "memory.oom.group").write_text("1\n")
    assert ContainerMemory.find() == ContainerMemory(own)


@pytest.mark.parametrize(
    ("limit", "swap", "expected"),
    [("max", "0", None), ("1000", "0", 1000), ("1000", "200", 1200), ("1000", "900", 1500), ("1000", "max", 1500)],
)
def test_limit_includes_the_swap_space_that_the_container_can_get(tmp_path, monkeypatch, limit, swap, expected) -> None:
    monkeypatch.setattr("psutil.swap_memory", lambda: SimpleNamespace(total=500))
    (tmp_path / "memory.max").write_text(f"{limit}\n")
    (tmp_path / "memory.swap.max").write_text(f"{swap}\n")
    assert ContainerMemory(tmp_path).limit_bytes() == expected


def test_used_memory_excludes_caches_but_not_shared_memory(tmp_path: Path) -> None:
    (tmp_path / "memory.current").write_text("1000\n")
    (tmp_path / "memory.stat").write_text(
        "anon 300\nfile 650\nshmem 150\ninactive_file 400\nactive_file 100\nslab_reclaimable 20\n"
        "slab_unreclaimable 30\nworkingset_activate_file 9\n"
    )
    assert ContainerMemory(tmp_path).used_bytes() == 480
    (tmp_path / "memory.swap.current").write_text("70\n")
    assert ContainerMemory(tmp_path).used_bytes() == 550
