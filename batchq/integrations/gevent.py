"""Workers need operating system threads, which gevent's monkey-patching replaces."""

import sys

from batchq.errors import AppError


def refuse_patched_threads() -> None:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        raise AppError(
            "Workers cannot run after gevent has patched the threading module. Call monkey.patch_all() only in your "
            "web server's entry point, and use --concurrency to run many jobs at once."
        )
