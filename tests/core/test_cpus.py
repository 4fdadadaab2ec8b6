"""The CPU quota of a cgroup and the default number of workers."""

import pytest

from batchq.core.settings.config import Settings
from batchq.core.util import cpus


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/", {"cpu.max": "max 100000"}, None),
        ("0::/", {"cpu.max": "10000 100000"}, 1),
        ("0::/path/on/the/host", {"cpu.max": "250000 100000"}, 3),
        ("0::/a/b", {"a/cpu.max": "100000 50000", "a/b/cpu.max": "800000 100000"}, 2),
        ("3:cpu,cpuacct:/a\n0::/", {"cpu/a/cpu.cfs_quota_us": "400000", "cpu/a/cpu.cfs_period_us": "100000"}, 4),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, None),
        ("0::/", {"cpu.max": "1 0"}, None),
        ("invalid", {}, None),
    ],
)
def test_quota_is_read_from_cgroup_v1_and_v2_files(tmp_path, membership, files, expected):
    for name, text in (files | {"cgroup": membership}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert cpus.cgroup_quota(tmp_path, tmp_path / "cgroup") == expected


@pytest.mark.parametrize(("quota", "expected"), [(None, 8), (3, 3), (16, 8)])
def test_default_number_of_workers_is_limited_by_affinity_and_quota(monkeypatch, quota, expected):
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: range(8), raising=False)
    monkeypatch.setattr(cpus, "cgroup_quota", lambda: quota)
    assert Settings().processes == expected
