"""Decodes the outlines of many jobs directly from the usual formats of `notes.py`."""

from collections.abc import Iterable, Mapping
from typing import Any

from batchq.core.formats.record import HEAD_BYTES, may_have_steps, outline
from batchq.core.formats.states import State
from batchq.core.reporting.selection import Outline, new_outline
from batchq.core.util.json import orjson
from batchq.stores.redis.executor import Reply
from batchq.stores.redis.notes import read_error


class OutlineDecoder:
    """Call `decode`, read the shared text that `examples` refer to, and pass that to `outlines`."""

    def __init__(self, queue: str, state: State) -> None:
        self._queue = queue
        self._state = state
        self._parsed: list[tuple[Any, ...]] = []
        #: The ids of the delayed jobs that may have steps.
        self.durable: list[str] = []
        #: The sizes of the jobs that could not be decoded, by id.
        self.unusual: dict[str, int] = {}
        #: An error's type and worker may be stored with its shared traceback. This has one entry for each reference.
        self.examples: dict[str, bytes] = {}

    def decode(self, jobs: Iterable[tuple[Any, ...]], deaths: list[Reply]) -> None:
        is_delayed = self._state is State.DELAYED
        for (job_id, size, stored, note, batch), died in zip(jobs, deaths, strict=True):
            inline_note, _, row = (stored or b"")[:HEAD_BYTES].rpartition(b"\n\n")
            lines = (note or inline_note).split(b"\n", 2)
            kind, text, at_ms, worker, reference = "", "", 0, "", ""
            try:
                enqueued, name = outline(row)
                if is_delayed and may_have_steps(row):
                    self.durable.append(job_id)
                if len(lines) > 1 or died:
                    entry = orjson.loads(lines[1])
                    kind, text, _, at_ms = entry[:4]
                    worker = entry[6] if len(entry) > 6 else ""
                    if at_ms < 0:
                        at_ms = enqueued - at_ms - 1
                    if type(text) is not str:
                        text = read_error(lines[1], 0)["error"]
                    if type(entry[-1]) is list:
                        self.examples[reference := entry[-1][0]] = lines[1]
                    elif type(kind) is not str:
                        kind = entry[-1].partition("\n")[0]
                since_ms, batch = int(died or enqueued), batch.decode() if batch else ""
                self._parsed.append(
                    (job_id, name, size, enqueued, since_ms, batch, reference, kind, text, at_ms, worker)
                )
            except AttributeError, LookupError, TypeError, ValueError:
                self.unusual[job_id] = size

    def outlines(self, shared: Mapping[bytes, bytes | None]) -> list[Outline]:
        queue, state = self._queue, self._state
        errors = {reference: read_error(line, 0, shared) for reference, line in self.examples.items()}
        found = []
        for job_id, name, size, enqueued, since_ms, batch, reference, kind, text, at_ms, worker in self._parsed:
            if reference and type(kind) is not str:
                kind = errors[reference]["kind"]
            if type(worker) is not str:
                worker = errors[reference].get("worker", "") if reference else ""
            fields = job_id, queue, state, name, size, enqueued, since_ms, batch, kind, text, at_ms, worker, False
            found.append(new_outline(fields))
        return found
