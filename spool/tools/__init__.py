"""Maintenance tools behind the `batchq spool` commands."""
