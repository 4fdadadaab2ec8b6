import pytest

from batchq import App
from tests.servers import flavours

from .deployment import Deployment


@pytest.fixture(params=["spool", *flavours()])
def server(request, servers):
    """The server that stores the jobs, or None for the spool."""
    return None if request.param == "spool" else servers.get(request.param)


@pytest.fixture
def deployment(tmp_path, server, prefix):
    deployment = Deployment(tmp_path, server and server.url, prefix)
    deployment.env["BATCHQ_ENQUEUE_TIMEOUT"] = "30s"
    return deployment


@pytest.fixture
def app(deployment):
    with App(deployment.url, prefix=deployment.prefix, spool=str(deployment.spool), enqueue_timeout=30) as app:
        yield app
