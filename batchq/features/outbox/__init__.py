"""Jobs that follow a transaction of the application's database (`django_waits`, `sqlalchemy_waits`), and the outbox.

Each row of the outbox is one call: lines in the inbox format, with one idempotency key.
Its producer sends it after the commit (`sender`),
and a child of each master sends what is left (`tasks` and `relay`). Senders take no locks. All of them use the
same table, whatever schema the application has selected (`location`).
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from batchq.client.producer import Producer

if TYPE_CHECKING:
    from batchq.features.outbox.location import LocatedTable

#: The integrations add a function for each app that may have an outbox. Django's reads the settings at its first call.
sources: WeakKeyDictionary[Producer, Callable[[], Sequence[LocatedTable]]] = WeakKeyDictionary()


def tables_of(producer: Producer) -> Sequence[LocatedTable]:
    """Return an app's outbox tables, one for each database."""
    return sources[producer]() if producer in sources else ()
