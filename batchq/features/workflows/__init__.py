"""Advances workflows and forwards batch callbacks, on any store. docs/workflows.md describes the protocol."""
