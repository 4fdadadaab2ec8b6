"""Tells `batchq stop` through the store how many jobs a master has interrupted.

The master's report cannot hold that number, because all tools take a report to mean that its pool is running.
"""

from batchq.core.storage.store import Store

_TTL_MS = 60_000


def save_interrupted(store: Store, master_id: str, jobs: int) -> None:
    store.save_expiring_value(f"interrupted:{master_id}", str(jobs).encode(), _TTL_MS)


def read_interrupted(store: Store, master_id: str) -> int:
    return int(store.expiring_value(f"interrupted:{master_id}") or 0)
