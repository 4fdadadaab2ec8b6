"""Tests of the files in deploy/ under a container engine. Run them with `.ci/matrix containers`."""

import fcntl
import os

import pytest

from tests.containers.engine import ENGINE, IS_PODMAN, ROOT, Host, build, copy_batchq, copy_project, engine, new_name

#: The step sets this to the tag for the sample project's image, and removes that image afterwards.
IMAGE = os.environ.get("CONTAINER_IMAGE")

collect_ignore_glob = [] if ENGINE and IMAGE else ["test_*.py"]


@pytest.fixture(scope="session")
def image(tmp_path_factory):
    """The image of an installable project. The first process that needs it builds it."""
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if engine("image", "inspect", IMAGE, check=False).returncode:
            folder = copy_project(ROOT / "tests/containers/project", tmp_path_factory.mktemp("shop"))
            copy_batchq(folder / "vendor/batchq")
            build(folder, IMAGE)
    return IMAGE


@pytest.fixture
def tag(image):
    """A name for another image. Its build can use the layers of the first."""
    name = new_name()
    yield name
    engine("rmi", "--no-prune", name, check=False)


@pytest.fixture
def host(image, tag):
    """This depends on `tag` so that the containers are removed before their image."""
    host = Host(image)
    yield host
    host.close()


@pytest.fixture
def read_only():
    """The flags for a container without privileges or a writable folder."""
    flags = ["--read-only", "--cap-drop=all", "--security-opt=no-new-privileges"]
    return [*flags, "--read-only-tmpfs=false"] if IS_PODMAN else flags
