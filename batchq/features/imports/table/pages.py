"""Lists that are kept in a temporary file, so that memory does not grow with a file or a table."""

import pickle
from collections.abc import Iterator
from contextlib import ExitStack
from tempfile import TemporaryFile

from batchq.errors import ConfigError


class Pages[T]:
    """All pages must be added before any is read."""

    def __init__(self, resources: ExitStack) -> None:
        self._file = resources.enter_context(TemporaryFile())  # noqa: SIM115
        self._offsets: list[int] = []
        #: The number of items in all pages.
        self.size = 0

    def add(self, page: list[T]) -> None:
        self._offsets.append(self._file.tell())
        self.size += len(page)
        try:
            pickle.dump(page, self._file)
            self._file.flush()
        except OSError as error:
            raise ConfigError(
                f"The rows do not fit into a temporary file: {error.strerror}. Free some space, or set TMPDIR."
            ) from error

    def __iter__(self) -> Iterator[list[T]]:
        for offset in self._offsets:
            self._file.seek(offset)
            yield pickle.load(self._file)
