"""Pools under random kills, checked against a log that the handlers write independently of batchq."""
