"""The names of the fields in a workflow's record. Their values are JSON, and `record` defines their types.

`batchq.core.formats.workflows` has VERSION and HEADER, which the queue also reads.
"""

from typing import Final

#: The operations on queues that the last commit decided on.
OPERATIONS: Final = "o"
#: The FanOutProgress of a fan-out that takes several commits.
PROGRESS: Final = "x"
#: True if the caller passed `keep`, which dead jobs then do not extend.
HAS_OWN_KEEP: Final = "k"
#: True once dead jobs have extended the workflow's time. It then no longer holds its idempotency key.
IS_EXTENDED: Final = "e"
#: In the record of an idempotency key: the id of the workflow that holds it.
HOLDER: Final = "w"
#: A page of the task list. The page's number follows the name.
TASKS: Final = "t"

# Each step has these fields. The step's index follows the name.

#: Its StepNode, which is its place in the graph.
NODE: Final = "n"
#: Its Template, which is its job without the results of other steps.
TEMPLATE: Final = "j"
STATUS: Final = "s"
#: The step that added it, if that step waits for it only through other steps.
ADDED_BY: Final = "a"
#: What it returned, if it added steps: a Shape, or a string of JSON.
RETURNED: Final = "f"
#: Empty if the result could not be stored and no step needs it. A blocked step may have a partial one.
RESULT: Final = "r"

STEP_FIELDS: Final = (NODE, TEMPLATE, STATUS, ADDED_BY, RETURNED, RESULT)
