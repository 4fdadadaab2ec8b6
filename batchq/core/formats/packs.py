"""The stored form of a pack: a job of an import that holds many rows for a batch handler.

    {"job":"load!rows","max":10,"pack":"[[{\\"n\\":1},{\\"n\\":2}],[2,3],null]","metadata":{"import_file":"a.csv"}}

`pack` has the rows, their lines and their `max_attempts`. It is JSON inside a string, so that listings and the history
do not decode the rows. Its checkpoint is a hexadecimal bit set of the rows that have completed. A correction stores
that set and the corrected rows in `kwargs`. See `batchq.core.formats.batch.size_in_batch` for its id.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from batchq.core.formats.record import PACK_SUFFIX
from batchq.core.util.json import orjson
from batchq.job import Edit, Job

#: The keys that an import adds to each job's metadata.
FILE_KEY, LINE_KEY = "import_file", "import_line"
#: Only a pack's first attempt calls the handler. The others enqueue its rows.
_MAX_ATTEMPTS = 10


def serialize(handler: str, values: list[Any], lines: list[int], max_attempts: int | None) -> bytes:
    content = orjson.dumps([orjson.Fragment(orjson.dumps(values)), lines, max_attempts]).decode()
    return orjson.dumps({"job": handler + PACK_SUFFIX, "max": _MAX_ATTEMPTS, "pack": content})


class PackContent(NamedTuple):
    #: The keyword or positional arguments of each row.
    values: list[Any]
    lines: list[int]
    max_attempts: int | None
    #: A bit set of the rows that have completed.
    completed: int = 0
    #: If a correction has requeued the pack, the indexes of the rows that it runs. The others stay dead.
    corrected: frozenset[int] | None = None

    @classmethod
    def parse(cls, fields: Mapping[str, Any], cursor: Any = None) -> PackContent:
        """Take a decoded job and its checkpoint. Raises ValueError."""
        with suppress(ValueError, TypeError, LookupError):
            values, lines, max_attempts = orjson.loads(fields["pack"])
            edit = fields.get("kwargs") or {"rows": (), "completed": "0"}
            for index, value in edit["rows"]:
                values[index] = value
            has_rows = type(values) is list and {dict, list}.issuperset(map(type, values))
            has_lines = len(lines) == len(values) and set(map(type, lines)) == {int}
            has_valid_attempts = max_attempts is None or (type(max_attempts) is int and max_attempts > 0)
            if has_rows and has_lines and has_valid_attempts:
                corrected = frozenset(index for index, _ in edit["rows"]) or None
                return cls(values, lines, max_attempts, int(cursor or edit["completed"], 16), corrected)
        raise ValueError('field "pack" is damaged')


def arguments_of(value: Any) -> tuple[list[Any], dict[str, Any]]:
    return ([], value) if type(value) is dict else (value, {})


def row_id(pack_id: str, index: int) -> str:
    return f"{pack_id}.{index}"


def unpacked(job: Job) -> list[Job]:
    """Return a pack's unfinished rows as jobs in its state. A damaged pack, or any other job, is returned itself."""
    if not job._pack_fields:
        return [job]
    try:
        content = PackContent.parse(job._pack_fields, job.cursor)
    except ValueError:
        return [job]
    rows, shared = [], replace(job, max_attempts=content.max_attempts, cursor=None, _pack_fields={})
    for index, (args, kwargs) in enumerate(map(arguments_of, content.values)):
        if not content.completed >> index & 1:
            metadata = job.metadata | {LINE_KEY: content.lines[index]}
            rows.append(replace(shared, id=row_id(job.id, index), args=args, kwargs=kwargs, metadata=metadata))
    return rows


def correction_edit(pack: Job, values: Mapping[str, Any]) -> Edit:
    """Return the edit with which a dead pack runs only these rows, given their new arguments by id."""
    completed = PackContent.parse(pack._pack_fields, pack.cursor).completed
    rows = [[int(job_id.rpartition(".")[2]), value] for job_id, value in values.items()]
    return Edit(kwargs={"rows": rows, "completed": f"{completed:x}"})
