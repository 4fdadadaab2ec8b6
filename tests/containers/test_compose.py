"""deploy/compose.yaml, on the host's loopback address instead of a network of its own."""

import base64
import json
import os
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.containers.engine import (
    IS_PODMAN,
    ROOT,
    Container,
    WebServer,
    copy_project,
    free_port,
    http,
    new_name,
    run,
    until,
)

LOGIN = "ada:secret"


@pytest.fixture
def compose():
    """A function that runs Compose. With podman, Compose talks to a service that this fixture starts."""
    environment = os.environ | {"DASHBOARD_LOGIN": LOGIN}
    if not IS_PODMAN:
        yield lambda *words: run("docker", "compose", *words, env=environment)
        return
    with tempfile.TemporaryDirectory() as folder:
        address = Path(folder, "podman.sock")
        environment |= {"DOCKER_HOST": f"unix://{address}", "DOCKER_CONFIG": folder}
        environment.pop("DOCKER_CONTEXT", None)
        with subprocess.Popen(["podman", "system", "service", "--time=0", f"unix://{address}"]) as service:
            try:
                until(address.exists)
                yield lambda *words: run("docker-compose", *words, env=environment)
            finally:
                service.terminate()


def on_loopback(model, image, ports):
    """Return the model with a built image, and with each service listening on its port of the loopback address."""
    del model["networks"]
    services = model["services"]
    for name in ("web", "dashboard"):
        [published] = services[name].pop("ports")
        local = {"0.0.0.0": "127.0.0.1", str(published["target"]): str(ports[name])}
        services[name]["command"] = [local.get(word, word) for word in services[name]["command"]]
    services["redis"]["command"] += ["--bind", "127.0.0.1", "--port", str(ports["redis"])]
    for service in services.values():
        del service["networks"]
        service["network_mode"] = "host"
        if source := service.pop("build", None):
            assert Path(source["context"], source["dockerfile"]).is_file()
            service["image"] = image
            variables = service["environment"]
            variables["BATCHQ_URL"] = variables["BATCHQ_URL"].replace("redis:6379", f"127.0.0.1:{ports['redis']}")
        if IS_PODMAN:
            # Podman's service asks for higher limits than some hosts allow.
            service.update(image=f"localhost/{service['image']}", pull_policy="never", cgroup_parent="/")
            service.update(mem_limit="1g", ulimits={"nofile": 16384, "nproc": 4096})
    return model


@pytest.fixture
def stack(compose, image, tmp_path):
    """The project's name, its ports, and a function that runs Compose on it."""
    name = new_name()
    folder = copy_project(ROOT / "tests/containers/project", tmp_path / name)
    # The other tests share the image, so its pyproject.toml has no table.
    (folder / ".env").write_text("BATCHQ_DEDICATED=mail:processes=2\n")
    model = json.loads(compose("-f", folder / "compose.yaml", "config", "--format=json").stdout)
    ports = {service: free_port() for service in ("redis", "web", "dashboard")}
    (file := folder / "loopback.json").write_text(json.dumps(on_loopback(model, image, ports)))
    yield name, ports, lambda *words: compose("-f", file, *words)
    print(compose("-f", file, "logs", "--tail=30").text)
    compose("-f", file, "down", "--volumes", "--timeout=0")


def test_compose_file_runs_jobs_and_keeps_those_of_an_outage(stack):
    name, ports, compose = stack
    compose("up", "--detach")
    pool, web = Container(f"{name}-worker-1"), WebServer(f"{name}-web-1", ports["web"])
    pool.wait_for("serving")
    assert pool.wait_for("started")["dedicated"] == "mail:processes=2"

    login = "Basic " + base64.b64encode(LOGIN.encode()).decode()
    until(lambda: http(ports["dashboard"], "/overview.json", Authorization=login)[0] == 200)
    assert http(ports["dashboard"], "/overview.json")[0] == 401
    assert all(Container(f"{name}-{service}-1").is_healthy() for service in ("worker", "web", "dashboard"))

    # A dedicated worker sends the mail while both main workers are busy.
    for job in "abc":
        web.post("nap", job, 600)
    pool.wait_for("job_began", times=2)
    web.post("send", "mail")
    pool.wait_for("job_ended", name="mail")
    assert len(pool.events("job_began")) == 3
    assert pool.events("fallback_off") == []

    compose("stop", "redis")
    assert web.post("send", "spooled", 15) == {"spooled": True}
    compose("down", "--timeout=0")
    compose("up", "--detach")
    pool.wait_for("job_began", name="spooled")
    compose("stop", "worker")
    assert pool.wait() == 0
    assert pool.events("job_ended", name="spooled")
