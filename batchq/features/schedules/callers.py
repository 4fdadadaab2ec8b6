"""Tells from the call stack whether code runs in a web request or a job."""

import sys
from types import FrameType

from batchq import context

#: The modules that call views in a thread or task of their own, or without WSGI and ASGI.
_WEB_MODULES = ("asgiref.sync", "django.core.handlers", "aiohttp.web_protocol", "tornado.web")


def is_in_request_or_job() -> bool:
    """Code that loads an application does not count, even if a request or a job has caused the loading."""
    frame: FrameType | None = sys._getframe()
    # Django runs async tests as it runs async views, so the search ends at a test.
    while frame is not None and not frame.f_code.co_name.startswith("test_"):
        code, module = frame.f_code, str(frame.f_globals.get("__name__"))
        is_import = code.co_name == "<module>" and module != "__main__"
        if is_import or code.co_name == "lifespan" or module == "django.apps.registry":
            return False
        parameters = set(code.co_varnames[: code.co_argcount])
        if "start_response" in parameters or {"scope", "receive", "send"} <= parameters:
            return True
        # Starlette and FastAPI run synchronous views in AnyIO's threads.
        if module.startswith(_WEB_MODULES) or (module.startswith("anyio.") and code.co_qualname == "WorkerThread.run"):
            return True
        frame = frame.f_back
    return context.current_job(required=False) is not None
