"""The owner of an import: the group and the metadata that its call gave."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from batchq.core.formats.packs import FILE_KEY, LINE_KEY
from batchq.core.formats.payload import pack, plain_message
from batchq.core.handlers.policy import check_label
from batchq.core.util.json import orjson
from batchq.errors import ConfigError

#: Metadata is added after a chunk is cut, and the chunk must then still fit MAX_KEYED_BYTES.
MAX_METADATA_BYTES = 512


class Owner(NamedTuple):
    #: None in the record of a release before 0.7.0, which did not store it.
    group: str | None
    metadata: dict[str, Any]

    @classmethod
    def of(cls, group: object, metadata: object) -> Owner:
        """Check the options of a call. Raises ConfigError."""
        if not isinstance(metadata, Mapping | None):
            raise ConfigError(f"metadata: expected a dict, found {metadata!r:.60}")
        try:
            packed = pack(dict(metadata or {}), "metadata")
            name = "" if group is None or callable(group) else check_label(group, "group")
        except (TypeError, ValueError) as error:
            raise ConfigError(plain_message(error)) from None
        if len(packed) > MAX_METADATA_BYTES:
            raise ConfigError(f"metadata: {len(packed)} bytes exceed the limit of {MAX_METADATA_BYTES}. Pass an id.")
        if metadata and (FILE_KEY in metadata or LINE_KEY in metadata):
            raise ConfigError(f"metadata: the import sets {FILE_KEY} and {LINE_KEY} itself. Use other keys.")
        return cls(name, dict(sorted(orjson.loads(packed).items())))

    @property
    def is_given(self) -> bool:
        return bool(self.group or self.metadata)

    def can_see(self, other: Owner) -> bool:
        """Return whether this owner may read or correct another's import.

        A call without an owner, such as an operator's, can see every import.
        """
        return not self.is_given or self == other

    def label_callback(self, start: bytes) -> bytes:
        """Add the metadata to the result of `record.callback_start`, in place of middleware's values for its keys."""
        if not self.metadata:
            return start
        row = orjson.loads(b"{%b}]}" % start)
        args = row.pop("args")
        row |= {"metadata": row.get("metadata", {}) | self.metadata, "args": args}
        return orjson.dumps(row).removeprefix(b"{").removesuffix(b"}]}")
