"""The store's entries by which any host finds an import. Each is JSON under a hash of its kind, name and owner.

- "state": the `ImportState` of the last import of a source by a handler.
- "record": the queue and id of the import that the last file of a name began or corrected.
- "snoozed": the source of the import at which a job was snoozed.
- "waiting": the earlier imports whose waiting or dead rows an import has left out. See `removals`.
- "cancelled": a mark on a cancelled import, which outlasts its record. It has no owner.
- "done": a short-lived mark on an import that was read to its end. It has no owner.
- "held": a short-lived mark on a worker whose import waits for a full queue. It has no owner; see `Starvation`.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from batchq.client.producer import Producer
from batchq.core.util.json import orjson
from batchq.features.imports.stored.owner import Owner

#: Entries and state files are deleted after they have been unused for this long.
MAX_UNUSED_S = 60 * 86_400


def hash_of(value: object) -> str:
    return hashlib.sha256(orjson.dumps(value, option=orjson.OPT_SORT_KEYS)).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class Directory:
    """The entries of one owner."""

    producer: Producer
    owner: Owner
    #: Repeats a read while the store is unavailable. Writes are repeated by their callers.
    retry: Callable[[Callable[[], Any]], Any] = lambda call: call()

    def get(self, kind: str, name: object) -> Any:
        key = hash_of([kind, name, *self.owner])
        return orjson.loads(self.retry(lambda: self.producer.store.expiring_value(key)) or b"null")

    def put(self, kind: str, name: object, value: object) -> None:
        key = hash_of([kind, name, *self.owner])
        self.producer.store.save_expiring_value(key, orjson.dumps(value), MAX_UNUSED_S * 1000)
