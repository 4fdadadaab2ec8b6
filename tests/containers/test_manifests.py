"""The Kubernetes manifests, against an API server and as an engine's flags. No kubelet runs them."""

import json
import secrets
import subprocess
from contextlib import ExitStack

import pytest
import yaml

from tests.containers.engine import ROOT, free_port, http, run, until


def objects_in(name):
    return list(yaml.safe_load_all((ROOT / "deploy" / name).read_text()))


@pytest.fixture
def kubectl(tmp_path):
    """A function that runs kubectl against a new API server."""
    etcd, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    port, token = free_port(), secrets.token_hex(16)
    (tmp_path / "tokens").write_text(f"{token},admin,1,system:masters\n")
    run("openssl", "genrsa", "-out", tmp_path / "key", 2048)
    commands = [
        f"etcd --data-dir etcd --listen-client-urls {etcd} --advertise-client-urls {etcd} --listen-peer-urls {peer}",
        (
            f"kube-apiserver --etcd-servers {etcd} --bind-address 127.0.0.1 --advertise-address 127.0.0.1 "
            f"--secure-port {port} --endpoint-reconciler-type none --cert-dir certs --token-auth-file tokens "
            "--service-cluster-ip-range 10.0.0.0/24 --service-account-issuer test --service-account-key-file key "
            "--service-account-signing-key-file key"
        ),
    ]
    flags = [
        "--kubeconfig=/dev/null",
        f"--cache-dir={tmp_path}/cache",
        f"--server=https://127.0.0.1:{port}",
        f"--token={token}",
        f"--certificate-authority={tmp_path}/certs/apiserver.crt",
    ]

    def kubectl(*words, **options):
        return run("kubectl", *flags, *words, **options)

    with ExitStack() as servers:
        for command in commands:
            server = servers.enter_context(subprocess.Popen(command.split(), cwd=tmp_path))
            servers.callback(server.kill)
        until(lambda: kubectl("get", "namespace", "default", check=False).returncode == 0, 240)
        yield kubectl


def test_api_server_accepts_the_manifests_under_the_restricted_standard(kubectl):
    for mode in ("enforce", "warn"):
        kubectl("label", "namespace", "default", f"pod-security.kubernetes.io/{mode}=restricted")
    kubectl("create", "serviceaccount", "default")
    # The server does not know KEDA's own kind.
    objects = [one for one in objects_in("kubernetes.yaml") + objects_in("keda.yaml") if one["kind"] != "ScaledObject"]
    # No controller runs, so the test creates the pods.
    pods = [
        one["spec"]["template"] | {"apiVersion": "v1", "kind": "Pod", "metadata": one["metadata"]}
        for one in objects
        if one["kind"] == "Deployment"
    ]
    for one in objects + pods:
        kubectl("create", "--validate=strict", "--warnings-as-errors", "-f", "-", input=json.dumps(one))
    assert kubectl("get", "pods", "--output=name").stdout.split() == ["pod/batchq", "pod/batchq-metrics"]


def test_probes_of_the_pod_answer_as_documented_during_an_outage(host, read_only):
    [deployment] = objects_in("kubernetes.yaml")
    [container] = deployment["spec"]["template"]["spec"]["containers"]
    redis, port = host.redis(), free_port()
    variables = {one["name"]: one.get("value") for one in container["env"]}
    variables |= {"BATCHQ_URL": redis.url, "BATCHQ_METRICS_HOST": "127.0.0.1", "BATCHQ_METRICS_PORT": port}
    pool = host.pool(
        *read_only,
        *(f"--env={name}={value}" for name, value in variables.items()),
        # An emptyDir belongs to root, and everyone can write to it.
        *(f"--tmpfs={mount['mountPath']}:mode=0777" for mount in container["volumeMounts"]),
        command=container["args"],
    )
    readiness, startup = (container[probe]["httpGet"]["path"] for probe in ("readinessProbe", "startupProbe"))
    until(lambda: http(port, readiness)[0] == 200)
    redis.do("stop")
    until(lambda: http(port, readiness)[0] == 503)
    assert http(port, startup)[0] == 200
    pool.execute(*container["livenessProbe"]["exec"]["command"])
    redis.do("start")
    until(lambda: http(port, readiness)[0] == 200)
    pool.enqueue("nap", "a")
    pool.wait_for("job_ended", name="a")
