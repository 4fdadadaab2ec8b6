"""Helpers for jobs with a unique key or a deadline."""

from batchq.core.formats import record
from batchq.core.handlers.policy import Ambient, Policy
from batchq.spool.engine.store import SqlStore
from tests.support.operations import Q


def with_policy(job, **options):
    policy = Policy(**options)
    row = job.row.replace(b'"send"', b'"send!expires"', 1) if policy.expires else job.row
    return job._replace(
        row=record.with_policy(row, policy.fields("send", (), {}, b"}", Ambient())),
        delay_ms=policy.debounce_ms or job.delay_ms,
    )


def offer(store, job):
    """Enqueue a job and return the id that its caller would get."""
    return store.enqueue(Q, [job]).holders.get(job.id, job.id)


def index_size(backend, store):
    if isinstance(store, SqlStore):
        return len(store._database.query("SELECT id FROM unique_key UNION ALL SELECT id FROM deadline"))
    client, prefix = backend._servers.get(backend.kind).client, f"{backend.opened[store]}:{{{Q}}}"
    return client.hlen(f"{prefix}:unique") + client.zcard(f"{prefix}:deadlines")
