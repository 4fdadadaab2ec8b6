import pytest

from batchq import App
from tests.support.servers import flavours

from .deployment import V0_2, Deployment, has_commit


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
def previous(tmp_path, deployment):
    """Another host that runs 0.2.0 on the same store."""
    if not has_commit(V0_2):
        pytest.skip(f"needs git and a history that contains commit {V0_2}")
    host = Deployment(tmp_path / "previous", deployment.url, deployment.prefix)
    host.env["BATCHQ_ENQUEUE_TIMEOUT"] = "30s"
    host.install_commit(V0_2)
    return host


@pytest.fixture
def app(deployment):
    with App(deployment.url, prefix=deployment.prefix, spool=str(deployment.spool), enqueue_timeout=30) as app:
        yield app
