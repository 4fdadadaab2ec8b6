"""Serves the dashboard from a Django URLconf, under WSGI or ASGI."""

import inspect
import re
from typing import Any

from asgiref.sync import async_to_sync
from django.http import HttpResponse, HttpResponseBase
from django.urls import re_path
from django.views.decorators.csrf import csrf_exempt
from starlette.exceptions import HTTPException

from batchq.core.util.functions import awaited
from batchq.dashboard import security
from batchq.dashboard.web import MAX_BODY, Dashboard, add_slash, refusal


def mount(prefix: str, dashboard: Dashboard) -> Any:
    """Return a URL pattern that serves the dashboard under `prefix`.

    The `auth` callback receives Django's request. `ALLOWED_HOSTS` applies, and so does `allowed_hosts` if it is set.
    """
    prefix = prefix.strip("/")

    def view(request: Any, path: str = "") -> Any:
        host, query = request.get_host(), request.META.get("QUERY_STRING", "")
        try:
            security.check_host(host, dashboard.allowed_hosts or {"*"})
            verdict = dashboard.auth(request)
            if inspect.isawaitable(verdict):
                verdict = async_to_sync(awaited)(verdict)
            if isinstance(verdict, HttpResponseBase):
                return verdict
            user = security.user_of(verdict)
            if path or request.path.endswith("/"):
                headers = {name.lower(): value for name, value in request.headers.items()} | {"host": host}
                body = request.body[: MAX_BODY + 1]
                response = dashboard.respond(request.method, f"/{path}", query, headers, user, body)
            else:
                response = add_slash(request.path, query)
        except HTTPException as error:
            response = refusal(error)
        return HttpResponse(response.body, status=response.status_code, headers=dict(response.headers))

    pattern = rf"^{re.escape(prefix)}(?:/(?P<path>.*))?$" if prefix else r"^(?P<path>.*)$"
    # The dashboard has its own CSRF check, which needs no token.
    return re_path(pattern, csrf_exempt(view), name="batchq-dashboard")
