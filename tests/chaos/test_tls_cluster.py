"""Two pools on a TLS Cluster with replicas and `enqueue_confirm`, through a failover and the outage of a shard.

As on a hosted service, the nodes announce IP addresses, and their certificate names only the URL's host.
"""

import itertools
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from urllib.parse import quote
from urllib.request import urlopen

import pytest

from batchq import App, StoreError
from tests.support.cluster import queues_apart
from tests.support.rig import opened
from tests.support.servers import Server, flavours, free_port
from tests.support.topology import Cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.process]

OUTAGE_S = 60
ROWS = 600
APP = """
def record(name):
    with open(os.environ["LEDGER"] + ".names", "a") as file:
        file.write(name + "\\n")

@app.job(backoff=fixed(0.2), max_attempts=20)
def flaky(name):
    if current_job().attempt == 1:
        raise ValueError("the first attempt fails")
    record(name)

@app.job(max_attempts=20)
def step(name):
    time.sleep(0.05)
    record(name)

@app.job(max_attempts=20, rate="8/s")
def load(name):
    record(name)

@app.job(queue="{healthy}")
def tick(name):
    record(name)

app.schedule(tick, every=0.5, args=["declared"])
"""


@pytest.fixture
def certificate(tmp_path):
    if not shutil.which("openssl"):
        pytest.skip("needs the openssl command")
    command = (
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout key.pem -out cert.pem "
        "-addext subjectAltName=DNS:localhost -addext keyUsage=digitalSignature,keyCertSign"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    return tmp_path / "cert.pem"


@pytest.fixture
def cluster(certificate):
    """Each node also has a plain port, for replication and for the test's own commands."""

    def options():
        files = ("--tls-cert-file", str(certificate), "--tls-key-file", str(certificate.with_name("key.pem")))
        tls = ("--tls-port", str(free_port()), "--tls-auth-clients", "no", *files)
        return (*tls, "--appendonly", "yes", "--cluster-node-timeout", "5000", "--cluster-require-full-coverage", "no")

    try:
        probe = Server(flavours()[0], *options())
    except RuntimeError:
        pytest.skip("needs a server that was built with TLS")
    version = probe.client.info("server")["redis_version"]
    probe.stop()
    if version.startswith("7.0."):
        pytest.skip("needs a server that announces its TLS port to TLS clients")
    made = Cluster(flavours()[0], replicas=1, more=options)
    yield made
    made.stop()


def tls_url(node, certificate):
    port = node.client.config_get("tls-port")["tls-port"]
    return f"localhost:{port}", f"ssl_ca_certs={quote(str(certificate))}"


def replica_of(cluster, primary):
    return next(node for node in cluster.nodes if node.client.info("replication").get("master_port") == primary.port)


def is_whole(cluster):
    with suppress(Exception):
        links = [node.client.info("replication").get("master_link_status") for node in cluster.nodes]
        return links.count("up") == 3 and all(map(cluster._is_ok, cluster.nodes))
    return False


class Load:
    """Submits work to every queue, and remembers what was accepted."""

    def __init__(self, app, queues):
        self.app, self.queues = app, queues
        self.names, self.workflows = set(), []
        self._numbers = itertools.count()

    def submit(self):
        number = next(self._numbers)
        for queue in self.queues:
            self.app.call("flaky").options(queue=queue).enqueue(name := f"job-{queue}-{number}")
            self.names.add(name)
        # Each queue in turn has the record, and the branches are on the other nodes.
        home, left, right = (self.queues[(number + shift) % 3] for shift in range(3))
        names = [f"step-{number}-{index}" for index in range(5)]
        with suppress(StoreError):
            with self.app.workflow() as flow:
                steps = [
                    flow.add(self.app.call("step").options(queue=queue), name)
                    for queue, name in zip((home, left, right, left, right), names, strict=True)
                ]
                for index, before in ((1, [0]), (2, [0]), (3, [1]), (4, [2, 3])):
                    steps[index].after(*(steps[one] for one in before))
            self.names.update(names)
            self.workflows.append(flow.id)
        time.sleep(0.2)

    def until(self, condition, what, within=120):
        until(lambda: self.submit() or condition(), what, within)


def test_no_accepted_work_is_lost_and_healthy_queues_go_on(cluster, certificate, tmp_path, prefix):
    failing_over, lost, healthy = queues = queues_apart(cluster, prefix)
    # The shard that goes down also has the lists that all queues share.
    lists = ("queues", "masters", "scheduled", "stored_scheduled")
    prefixes = (f"{prefix}-{number}" for number in itertools.count())
    prefix = next(one for one in prefixes if all(cluster.owner(f"{one}:{n}") is cluster.owner(lost) for n in lists))
    hosts, options = zip(*(tls_url(cluster.owner(queue), certificate) for queue in queues), strict=True)
    url = f"rediss+cluster://{','.join(hosts)}?{options[0]}"
    env = {"BATCHQ_ENQUEUE_CONFIRM": "replicas:1", "BATCHQ_ENQUEUE_TIMEOUT": "4s", "BATCHQ_FALLBACK_EPHEMERAL": "true"}
    settings = {"enqueue_confirm": "replicas:1", "fallback_ephemeral": True, "enqueue_timeout": 2}

    with ExitStack() as stack:
        rig = stack.enter_context(opened(tmp_path, "redis", url, prefix))
        app = stack.enter_context(App(url, prefix=prefix, spool=str(tmp_path / "fallback"), **settings))
        rig.app(APP.format(healthy=healthy))
        ran_path = tmp_path / "ledger.names"
        ran_path.touch()

        def ran():
            return ran_path.read_text().split()

        def start():
            port = free_port()
            args = ("-q", ",".join(queues), "--metrics-port", str(port), "--log-level", "warning")
            args += ("--shutdown-timeout", "5s")
            return rig.start(*args, n=2, queue=healthy, **env), f"http://127.0.0.1:{port}/metrics"

        pools = [start()[0] for _ in range(2)]
        app.save_schedule(app.call("tick").options(queue=healthy), name="stored", every=0.5, args=["stored"])
        rows = [f"row-{number}" for number in range(ROWS)]
        (tmp_path / "rows.csv").write_text("\n".join(["name", *rows, ""]))
        command = [
            sys.executable,
            "-m",
            "batchq",
            "import",
            "--no-check",
            "rows.csv",
            "--job",
            "load",
            "-q",
            failing_over,
        ]
        subprocess.run(command, cwd=tmp_path, env=rig.env(**env), check=True, capture_output=True)
        load = Load(app, queues)
        load.until(lambda: len(load.workflows) >= 15 and {"declared", "stored"} <= set(ran()), "everything runs")

        primary = cluster.owner(failing_over)
        replica = replica_of(cluster, primary)
        primary.kill()
        load.until(lambda: replica.client.info("replication")["role"] == "master", "the replica is promoted")
        primary.start()
        load.until(lambda: is_whole(cluster), "the old primary is a replica")

        shard = [cluster.owner(lost), replica_of(cluster, cluster.owner(lost))]
        for node in reversed(shard):
            node.kill()
        ends_at = time.monotonic() + OUTAGE_S
        # One pool is replaced. It exits with 1 if it holds jobs of the lost shard.
        assert pools[1].stop() in (0, 1)
        pools[1], metrics_url = start()
        before = len(ran())

        def goes_on():
            later = ran()[before:]
            has_jobs = all(any(name.startswith(f"job-{queue}-") for name in later) for queue in (failing_over, healthy))
            return has_jobs and min(later.count("declared"), later.count("stored")) >= 3

        load.until(goes_on, "the other queues run jobs and schedules")
        with urlopen(metrics_url) as response:
            metrics = response.read().decode()
        assert f'batchq_queue_backlog{{queue="{healthy}"}}' in metrics
        assert f'batchq_queue_up{{queue="{lost}"}} 0.0' in metrics
        assert "batchq_store_up 0.0" in metrics
        load.until(lambda: time.monotonic() >= ends_at, "the outage has lasted")
        for node in shard:
            node.start()
        load.until(lambda: is_whole(cluster), "the shard is back")

        rig.until(lambda: {*load.names, *rows} <= set(ran()), "all accepted work has run", 240)

        def states():
            return {flow.id: flow.state for flow in app.workflows()}

        rig.until(lambda: set(map(states().get, load.workflows)) == {"completed"}, "all workflows have completed")
        rig.until(
            lambda: not any(any(rig.store.workflows().poll(queue).entries) for queue in queues), "no event is left"
        )
        assert [rig.stats(queue).totals["dead"] for queue in queues] == [0, 0, 0]
        assert [pool.stop() for pool in pools] == [0, 0]
        repeats = sum(name in load.names or name.startswith("row-") for name in ran()) - len(load.names) - ROWS
        print(f"{len(load.names) + ROWS} jobs, {len(load.workflows)} workflows, {repeats} repeated")
