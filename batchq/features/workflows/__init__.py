"""Workflows: acyclic graphs of jobs, on any store. See docs/workflows.md and docs/internals/protocols.md.

The end of a step adds a workflow event to the store atomically. Masters apply the events (`forwarder`), and enqueue the
next steps under idempotency keys (`driver`). Batch callbacks for another queue are forwarded in the same way.
"""
