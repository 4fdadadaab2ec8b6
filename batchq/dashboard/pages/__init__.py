"""Each page is a function that returns the values for the template of the same name, and for its JSON reply."""

from collections.abc import Callable

from batchq.dashboard.context import Context, Values
from batchq.dashboard.pages import bulk, feeds, history, jobs, limits, queues

PAGES: dict[str, Callable[[Context], Values]] = {
    page.__name__: page
    for page in (
        *(queues.overview, queues.workers, queues.schedules, queues.groups, queues.backlog),
        *(jobs.jobs, jobs.job, jobs.search, jobs.failures, jobs.enqueue),
        *(history.runs, history.handlers),
        *(bulk.batches, bulk.imports, bulk.workflows, bulk.workflow),
        feeds.feeds,
        *(limits.limits, limits.limit, limits.backoff),
    )
}
