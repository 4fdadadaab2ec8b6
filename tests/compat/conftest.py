import pytest

from batchq import App
from tests.support.servers import flavours

from .deployment import RELEASES, Deployment, has_commit
from .snapshot import recorded, restore


@pytest.hookimpl(trylast=True)
def pytest_itemcollected(item):
    """Most of these tests start several pools, so they are slow unless they are marked for the gate."""
    if item.get_closest_marker("process") and not any(map(item.get_closest_marker, ("gate", "smoke"))):
        item.add_marker("slow")


@pytest.fixture(params=["spool", *flavours()])
def server(request, servers):
    """The server that stores the jobs, or None for the spool."""
    return None if request.param == "spool" else servers.get(request.param)


@pytest.fixture
def deployment(tmp_path, server, prefix, starts_processes):
    return Deployment(tmp_path, server and server.url, prefix)


@pytest.fixture(params=recorded())
def released(request, deployment, server):
    """Restore the data that a release wrote, and return that release's description of it."""
    return restore(f"{request.param}-{'redis' if server else 'spool'}", deployment, server and server.client)


@pytest.fixture(params=RELEASES[-1:])
def previous(request, tmp_path, deployment):
    """Another host that runs the last release on the same store."""
    if not has_commit(request.param):
        pytest.skip(f"needs git and a history that contains commit {request.param}")
    host = Deployment(tmp_path / "previous", deployment.url, deployment.prefix)
    host.install_commit(request.param)
    return host


@pytest.fixture
def app(deployment):
    with App(deployment.url, prefix=deployment.prefix, spool=str(deployment.spool)) as app:
        yield app
