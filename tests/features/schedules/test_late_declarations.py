"""`app.schedule` is refused in a request or a job, and nowhere else."""

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

from batchq import App, ConfigError
from tests.support.waiting import DEADLINE_S

DJANGO_PROJECT = """
import asyncio
import django, httpx
from django.apps import AppConfig
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.test import SimpleTestCase
from django.urls import path
from batchq import App, ConfigError

app = App("memory:")

def declare(name):
    try:
        app.schedule(app.call("send"), name=name, every=60)
        print(name, 0)
    except ConfigError:
        print(name, 1)
    return HttpResponse()

class Config(AppConfig):
    name = "json"

    def ready(self):
        declare("ready")

async def async_view(request, name):
    return declare(name)

urlpatterns = [path("sync/<name>", lambda request, name: declare(name)), path("async/<name>", async_view)]
settings.configure(ROOT_URLCONF="__main__", INSTALLED_APPS=["__main__.Config"], ALLOWED_HOSTS=["*"])

def loads_on_first_request(environ, start_response):
    return get_wsgi_application()(environ, start_response)

for kind in ("sync", "async"):
    httpx.Client(transport=httpx.WSGITransport(loads_on_first_request)).get(f"http://site/{kind}/wsgi-{kind}")
    client = httpx.AsyncClient(transport=httpx.ASGITransport(get_asgi_application()))
    asyncio.run(client.get(f"http://site/{kind}/asgi-{kind}"))

class Tests(SimpleTestCase):
    async def test_async(self):
        declare("test")

Tests("test_async")()
"""


@pytest.fixture
def app():
    return App("memory:")


def declare(app):
    app.schedule(app.call("send"), name=f"s{len(app.registry.schedules)}", every=60)
    return "declared"


def refused():
    return pytest.raises(ConfigError, match="save_schedule")


def test_declaring_in_a_job_is_refused(app):
    job = app.job(name="declare", max_attempts=1)(lambda: declare(app))
    with app.testing(inline=True):
        assert "save_schedule" in job.enqueue().get().errors[0]["error"]


def test_a_request_may_import_or_create_the_app(app):
    def view(environ, start_response):
        exec("declare(app)", {"__name__": "tasks", "declare": declare, "app": app})
        declare(App("memory:"))
        with refused():
            declare(app)

    view({}, None)
    assert len(app.registry.schedules) == 1


@pytest.mark.gate
def test_fastapi_views_are_refused_but_startup_code_is_not(app):
    fastapi, httpx, anyio = map(pytest.importorskip, ("fastapi", "httpx", "anyio"))
    testclient = pytest.importorskip("fastapi.testclient")

    async def declare_async():
        return declare(app)

    @asynccontextmanager
    async def lifespan(_):
        declare(app)
        yield

    site = fastapi.FastAPI(lifespan=lifespan)
    site.get("/sync")(lambda: declare(app))
    site.get("/async")(declare_async)
    with testclient.TestClient(site):
        anyio.run(declare_async)
    for kind in ("sync", "async"):
        with refused():
            asyncio.run(httpx.AsyncClient(transport=httpx.ASGITransport(site)).get(f"http://site/{kind}"))
    assert len(app.registry.schedules) == 2


@pytest.mark.process
def test_django_views_are_refused_but_ready_and_tests_are_not():
    pytest.importorskip("django")
    pytest.importorskip("httpx")
    out = subprocess.check_output([sys.executable, "-c", DJANGO_PROJECT], text=True, timeout=DEADLINE_S)
    assert out.splitlines() == ["ready 0", "wsgi-sync 1", "asgi-sync 1", "wsgi-async 1", "asgi-async 1", "test 0"]
