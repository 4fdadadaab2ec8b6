"""Forces the order of the tasks of an async handler with steps, on a machine of any speed."""

import asyncio
from unittest.mock import patch

from batchq.features.steps.concurrent import QUIET_ITERATIONS, ConcurrentSteps
from tests.support.waiting import DEADLINE_S


async def let_other_tasks_run():
    """Let the other tasks get as far as they can without a timer or a thread."""
    for _ in range(10 * QUIET_ITERATIONS):
        await asyncio.sleep(0)


async def work_until_waited_for():
    """Stay at work outside any step, until another task can go on only after this one."""
    task, is_waited_for, watch = asyncio.current_task(), asyncio.Event(), ConcurrentSteps._watch

    async def note_and_watch(steps, at_work, tasks):
        if task in at_work:
            is_waited_for.set()
        await watch(steps, at_work, tasks)

    with patch.object(ConcurrentSteps, "_watch", note_and_watch):
        async with asyncio.timeout(DEADLINE_S):
            await is_waited_for.wait()
