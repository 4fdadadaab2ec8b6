"""Supports upgrades in place from 0.1.0. The fallback spool is implemented in `batchq.stores.fallback`."""
