"""Builds images and runs containers, with the engine that CONTAINER_ENGINE names.

A container has either no network or the host's, on which it listens only on the loopback address.
"""

import json
import os
import shutil
import socket
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

ROOT = Path(__file__).parents[2]
ENGINE = os.environ.get("CONTAINER_ENGINE", "")
IS_PODMAN = ENGINE == "podman"
STATE = "/var/lib/batchq"
REDIS_IMAGE = "redis:8"
_HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def run(*words, check=True, **options):
    """Run a program. The result's `text` has both of its outputs."""
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False, **options)
    done.text = (done.stdout + done.stderr).strip()
    assert not (check and done.returncode), f"{words}: {done.text[-3000:]}"
    return done


def engine(*words, check=True):
    return run(ENGINE, *words, check=check)


def until(condition, seconds=120):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline, f"the condition was still false after {seconds} s"
        time.sleep(0.5)
    return result


def new_name():
    return f"batchq-test-{os.urandom(6).hex()}"


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def http(port, path, method="GET", **headers):
    """Return the status and the body. The status is 0 if nothing listens."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", method=method, headers=headers)
    try:
        with _HTTP.open(request, timeout=30) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


def copy_files(source, target, *names):
    """Copy the files that git does not ignore. Symbolic links stay links."""
    listed = run("git", "-C", source, "ls-files", "--cached", "--others", "--exclude-standard", *names)
    for name in listed.stdout.splitlines():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source / name, target / name, follow_symlinks=False)


def copy_batchq(target):
    copy_files(ROOT, target, "batchq", "lua", "spool", "pyproject.toml", "README.md", "LICENSE")


def copy_project(source, target):
    """Copy a project, and add the deployment files as docs/deploy.md says."""
    copy_files(source, target)
    copy_files(ROOT, target, "deploy/Dockerfile", ".dockerignore")
    shutil.copy(ROOT / "deploy/compose.yaml", target)
    return target


def build(folder, tag, *, check=True):
    # Podman's default format has no HEALTHCHECK.
    flags = ["--format=docker"] if IS_PODMAN else ["--progress=plain"]
    return engine("build", *flags, "--network=host", "-t", tag, "-f", folder / "deploy/Dockerfile", folder, check=check)


class Container:
    def __init__(self, name):
        self.name = name

    def do(self, verb, *flags):
        return engine(verb, *flags, self.name).text

    def execute(self, *words, check=True):
        return engine("exec", self.name, *words, check=check)

    def facts(self):
        return json.loads(engine("inspect", self.name).stdout)[0]

    def wait(self):
        """Wait for the container to end, and return its exit code."""
        return int(self.do("wait"))

    def is_healthy(self):
        kind, command = self.facts()["Config"]["Healthcheck"]["Test"]
        assert kind == "CMD-SHELL"
        return self.execute("sh", "-c", command, check=False).returncode == 0

    def log(self):
        return self.do("logs")

    def events(self, event, **keys):
        rows = (json.loads(line) for line in self.log().splitlines() if line.startswith("{"))
        return [row for row in rows if (keys | {"event": event}).items() <= row.items()]

    def wait_for(self, event, times=1, **keys):
        """Wait until the log has this many such events, and return the last of them."""

        def look():
            is_running = self.facts()["State"]["Running"]
            found = self.events(event, **keys)[times - 1 :]
            assert found or is_running, f"the container ended without {event} {keys}"
            return found

        return until(look)[0]

    def enqueue(self, handler, name, number=0):
        self.execute("batchq", "enqueue", handler, "--args", json.dumps([name, number]))

    def jobs(self, state):
        listed = self.execute("batchq", "jobs", "--state", state, "--json")
        return [json.loads(line) for line in listed.stdout.splitlines()]


class WebServer(Container):
    def __init__(self, name, port):
        super().__init__(name)
        self.port = port
        until(lambda: http(port, "/")[0])

    def post(self, handler, name, number=0):
        return json.loads(http(self.port, f"/{handler}/{name}/{number}", "POST")[1])


class Host:
    """Starts the containers of one test, and removes them afterwards. Keywords become BATCHQ_ variables."""

    def __init__(self, image):
        self.image = image
        self._containers = []
        self._volumes = []

    def start(self, *flags, command=(), image=None, network="host", **settings):
        self._containers.append(name := new_name())
        variables = [f"--env=BATCHQ_{key.upper()}={value}" for key, value in settings.items()]
        fixed = [f"--name={name}", f"--hostname={name}", f"--network={network}", "--memory=2g", "--stop-timeout=40"]
        if IS_PODMAN:
            # Podman would leave its default parent group behind.
            fixed.append("--cgroup-parent=/")
        engine("run", "--detach", *fixed, *variables, *flags, image or self.image, *command)
        return Container(name)

    def pool(self, *flags, **options):
        pool = self.start(*flags, **options)
        pool.wait_for("serving")
        return pool

    def web(self, *flags, **settings):
        port = free_port()
        command = ["uvicorn", "app.web:web", "--host", "127.0.0.1", "--port", port]
        return WebServer(self.start(*flags, command=command, **settings).name, port)

    def redis(self, port=None):
        port = port or free_port()
        command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--appendonly", "yes"]
        server = self.start(image=REDIS_IMAGE, command=command)
        until(lambda: "PONG" in server.execute("redis-cli", "-p", port, "ping", check=False).text)
        server.url = f"redis://127.0.0.1:{port}/0"
        return server

    def volume(self):
        """Return the flag that mounts a new volume at the spool's place."""
        self._volumes.append(name := new_name())
        return f"--volume={name}:{STATE}"

    def close(self):
        for name in self._containers:
            # pytest shows this if the test has failed.
            print(f"--- {name}\n{engine('logs', '--tail=30', name, check=False).text}")
            engine("kill", name, check=False)
            engine("rm", "--force", "--volumes", name, check=False)
        for name in self._volumes:
            engine("volume", "rm", name, check=False)
