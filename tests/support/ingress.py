"""Serves the ingress in the test's process."""

from starlette.testclient import TestClient

from batchq import App
from batchq.ingress.sources import make_source
from batchq.ingress.web import make_web


def web(app: App, **source: object) -> TestClient:
    return TestClient(make_web(app, [make_source({"public": True} | source, {"TOKEN": "t0ken"}, "a test")]))
