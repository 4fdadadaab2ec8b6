"""Steps that are added to a workflow, by its submission or by a running step. They are stored in chunks."""

from collections import defaultdict
from collections.abc import Sequence

from batchq.core.formats.workflows import FAN_OUT
from batchq.core.storage.chunks import chunked
from batchq.core.util.json import orjson
from batchq.features.workflows.fields import (
    ADDED_BY,
    NODE,
    STATUS,
    TEMPLATE,
)
from batchq.features.workflows.record import (
    NewStep,
    Shape,
    Status,
    StepNode,
    Template,
    WorkflowRecord,
    indexes_in,
    map_shape,
)

#: The approximate size of a step's index in a node.
_INDEX_BYTES = 7


class Addition:
    """Its indexes count from the first of its steps."""

    def __init__(self, steps: Sequence[NewStep]) -> None:
        self.steps = steps
        self._dependants: dict[int, list[int]] = defaultdict(list)
        for index, step in enumerate(steps):
            for parent in step.after:
                self._dependants[parent].append(index)

    def store_chunk(self, record: WorkflowRecord, start: int, base: int = 0) -> range:
        """Write the chunk that begins at `start`, and return its indexes. The first step gets the index `base`."""
        chunk = next(chunked(range(start, len(self.steps)), self._size))
        for index in chunk:
            job, queue, after, allows_failure, template = self.steps[index]
            if base:
                inputs = [(key, map_shape(shape, base.__add__)) for key, shape in template.inputs]
                template = template._replace(inputs=inputs)
            parents, dependants = ([base + one for one in ones] for ones in (after, self._dependants.get(index, ())))
            waiter = self._store_origin(record, index, base)
            record.put(f"{NODE}{base + index}", StepNode(job, queue, parents, dependants, waiter, len(template.row)))
            record.put(f"{TEMPLATE}{base + index}", template)
            record.put(f"{STATUS}{base + index}", Status("waiting", len(after), 0, allows_failure))
        return range(start, start + len(chunk))

    def _size(self, index: int) -> int:
        step = self.steps[index]
        return len(step.template.row) + _INDEX_BYTES * (2 * len(step.after) + len(self._dependants.get(index, ())))

    def _store_origin(self, record: WorkflowRecord, index: int, base: int) -> int | None:
        """Return the step that waits for this one directly."""
        return None


class FanOut(Addition):
    """The steps that the step `added_by` added, read from the result of its job."""

    def __init__(self, added_by: int, data: bytes) -> None:
        result = orjson.loads(memoryview(data)[len(FAN_OUT) :])
        super().__init__([NewStep._make((*fields, Template._make(template))) for *fields, template in result["steps"]])
        self.added_by = added_by
        #: What the step returned: a Shape, or a string of JSON.
        self.returned: Shape | str = result["result"]
        # Wait for the returned steps and for the ends of the branches. The failure of any other step then counts only
        # if no later step allows it.
        self.awaited = set(range(len(self.steps))).difference(self._dependants)
        self.awaited.update(() if isinstance(self.returned, str) else indexes_in(self.returned))

    def _store_origin(self, record: WorkflowRecord, index: int, base: int) -> int | None:
        # An interrupted fan-out may have left this field, so it is always written.
        record.put(f"{ADDED_BY}{base + index}", b"" if index in self.awaited else self.added_by)
        return self.added_by if index in self.awaited else None
