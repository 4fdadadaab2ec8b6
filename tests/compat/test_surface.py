"""Every released import path, parameter, command, flag and setting still exists."""

from .deployment import HERE, RELEASE, Deployment
from .snapshot import DATA


def test_released_interface_is_intact(tmp_path):
    released = (DATA / f"{RELEASE}-surface.txt").read_text().splitlines()
    current = set(Deployment(tmp_path).python(HERE / "surface.py").splitlines())
    assert {"App.enqueue(args) at 2", "batchq spool forward --ledger", "setting lease"} <= set(released)
    assert [fact for fact in released if fact not in current] == []
