"""The modules that the server of `tests.support.forked` imports once for all commands."""

import gc
import importlib

MODULES = (
    *("pytest", "rich.console", "rich.table", "msgspec"),
    *("batchq.app", "batchq.spool.store", "batchq.stores.redis.store", "batchq.stores.fallback.producer"),
    *(f"batchq.cli.{name}" for name in ("group", "check", "doctor", "enqueue", "import_.command", "jobs", "status")),
)

for module in MODULES:
    importlib.import_module(module)
# A collection in a command would copy the server's memory.
gc.freeze()
