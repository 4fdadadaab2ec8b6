"""Batches of jobs that the store counts together, and `handler.map`. See docs/batches.md.

The jobs of a map form a batch with a lease, which the caller renews. The caller deletes each job when it has read its
result. If the caller is killed, the lease ends and a master deletes the rest.
"""
