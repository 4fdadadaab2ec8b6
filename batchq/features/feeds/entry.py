"""Decides whether an import is a feed's, for `batchq import` and `App.import_file`."""

from typing import TYPE_CHECKING

from batchq.client.producer import Producer
from batchq.features.imports.listener import ImportListener
from batchq.features.imports.request import Options
from batchq.features.imports.session import ImportSession

if TYPE_CHECKING:
    from batchq.features.feeds.folder import Rival


def session_for(
    producer: Producer,
    options: Options,
    listener: ImportListener,
    rejects: str | bool = False,
    *,
    rival: Rival | None = None,
) -> ImportSession:
    if not options.key:
        return ImportSession(producer, options, listener, rejects)
    # Other imports need none of a feed's modules.
    from batchq.features.feeds.session import FeedSession

    return FeedSession(producer, options, listener, rejects, rival=rival)
