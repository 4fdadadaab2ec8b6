"""Ways in which a handler can wait for its tasks."""

import asyncio

from tests.support.dependencies import require
from tests.support.ordering import work_until_waited_for


async def without_thread(function, *args):
    """Replaces `asyncio.to_thread`, so that the order of saved steps does not depend on threads."""
    await asyncio.sleep(0)
    return function(*args)


async def gather(*tasks):
    await asyncio.gather(*tasks, return_exceptions=True)


async def gather_nested(first, second):
    await asyncio.gather(gather(first), asyncio.gather(second, return_exceptions=True), return_exceptions=True)


async def gather_with_timeout(*tasks):
    await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), 600)


async def gather_groups(*tasks):
    async def group(task):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.wait([task]))

    await gather(*map(group, tasks))


async def wait(*tasks):
    await asyncio.wait(tasks)


async def race(*tasks):
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


async def gather_after_other_work(*tasks):
    await work_until_waited_for()
    await gather(*tasks)


async def group(*tasks):
    async with asyncio.TaskGroup() as group:
        for task in tasks:
            group.create_task(task)


async def as_completed(*tasks):
    for task in asyncio.as_completed(tasks):
        await task


async def race_coroutines(*coroutines):
    await race(*map(asyncio.create_task, coroutines))


async def nested_gather(first, *others):
    await asyncio.gather(first, asyncio.gather(*others))


async def gather_of_groups(*coroutines):
    await asyncio.gather(*map(group, coroutines))


async def group_of_gathers(first, *others):
    await group(gather(first), nested_gather(*others))


async def group_whose_body_waits(first, *others):
    async with asyncio.TaskGroup() as group:
        for coroutine in others:
            group.create_task(coroutine)
        await first


async def one_by_one(*coroutines):
    tasks = [*map(asyncio.create_task, coroutines)]
    try:
        for task in tasks:
            await task
    finally:
        for task in tasks:
            task.cancel()


async def anyio_group(*coroutines):
    require("anyio")
    import anyio

    async def run(coroutine):
        await coroutine

    async with anyio.create_task_group() as group:
        for coroutine in coroutines:
            group.start_soon(run, coroutine)
