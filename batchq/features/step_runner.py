"""How a worker reaches durable steps. They are imported when a handler first uses them."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from batchq.context import StepRunner
    from batchq.core.jobs.attempt import Prepared
    from batchq.features.steps.saving import Worker


def step_runner(job: Prepared, worker: Worker) -> StepRunner:
    from batchq.features.steps.concurrent import ConcurrentSteps

    return ConcurrentSteps(job, worker)
