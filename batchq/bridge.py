"""Imported only by 0.1.0 processes that first call `aenqueue` after their files were replaced by an upgrade."""

from batchq.client.bridge import Bridge as Bridge
