"""The files in `deploy/` match the program's signals, timeouts, exit codes and commands."""

import json
import re
import shutil
import subprocess
import tomllib
import zoneinfo
from pathlib import Path

import pytest
import yaml

from batchq.cli.group import COMMANDS
from batchq.core.settings.config import Settings, load, rules
from batchq.core.util.timing import zone_of
from batchq.master.lifecycle import CANT_START, GAVE_UP, NO_STORE
from batchq.worker.departure import LAST_GRACE_S
from tests.support.waiting import DEADLINE_S

DEPLOY = Path(__file__).parents[2] / "deploy"
UNIT = DEPLOY / "batchq.service"
SYSTEM_STATE = Path("/var/lib/batchq")
#: The longest time that a shutdown takes with the default settings.
STOP_S = Settings().shutdown_timeout_ms / 1000 + LAST_GRACE_S


def unit(path: Path = UNIT) -> dict[str, list[str]]:
    """Parse the unit file into a mapping from `section.key` to its values."""
    out: dict[str, list[str]] = {}
    section = ""
    for line in path.read_text().splitlines():
        if match := re.fullmatch(r"\[(\w+)\]", line):
            section = match[1]
        elif line and not line.startswith("#"):
            key, _, value = line.partition("=")
            out.setdefault(f"{section}.{key}", []).append(value)
    return out


def variables(text: str) -> set[str]:
    return set(re.findall(r"BATCHQ_[A-Z_]+", text))


def test_systemd_unit_matches_the_defaults() -> None:
    keys = unit()
    assert keys["Service.Type"] == ["notify"]
    assert keys["Service.KillMode"] == ["mixed"]
    assert keys["Service.KillSignal"] == ["SIGTERM"]
    assert keys["Service.OOMPolicy"] == ["continue"]
    assert keys["Service.Restart"] == ["on-failure"]
    assert float(keys["Service.TimeoutStopSec"][0]) > STOP_S + 5
    assert not {str(CANT_START), str(NO_STORE), str(GAVE_UP)} & set(keys["Service.RestartPreventExitStatus"][0].split())
    assert keys["Service.RuntimeDirectoryPreserve"] == ["yes"]
    [pid_file] = [v.split("=")[1] for v in keys["Service.Environment"] if v.startswith("BATCHQ_PID_FILE=")]
    assert pid_file.startswith(f"/run/{keys['Service.RuntimeDirectory'][0]}/")
    [start], [reload] = keys["Service.ExecStart"], keys["Service.ExecReload"]
    assert start.split()[1:4] == ["-m", "batchq", "start"]
    assert f"PWD={keys['Service.WorkingDirectory'][0]}" in keys["Service.Environment"]
    assert reload.split()[1] == "reload"


@pytest.mark.process
@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_analyze_accepts_the_unit(tmp_path: Path) -> None:
    text = re.sub(r"/srv/app/.venv/bin/\w+", "/bin/true", UNIT.read_text()).replace("User=batchq", "User=root")
    copy = tmp_path / "batchq.service"
    copy.write_text(text.replace("WorkingDirectory=/srv/app", "WorkingDirectory=/"))
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", str(copy)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    complaints = [line for line in done.stderr.splitlines() if "batchq.service" in line]
    assert not complaints
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    "name", ["Dockerfile", "kubernetes.yaml", "keda.yaml", "batchq.service", "batchq-clean-blobs.service"]
)
def test_deployment_files_use_only_existing_settings_and_commands(name: str) -> None:
    text = (DEPLOY / name).read_text()
    known = {f"BATCHQ_{key.upper()}" for key in rules()}
    assert variables(text) <= known
    called = re.findall(r'bin/batchq"?,? "?([\w-]+)', text)
    assert called
    assert set(called) <= set(COMMANDS)


def test_blobs_are_cleaned_in_the_environment_of_the_pool() -> None:
    pool, cleaner = unit(), unit(DEPLOY / "batchq-clean-blobs.service")
    for key in ("User", "WorkingDirectory", "StateDirectory", "EnvironmentFile"):
        assert cleaner[f"Service.{key}"] == pool[f"Service.{key}"]
    assert f"BATCHQ_APP={pool['Service.ExecStart'][0].split()[-1]}" in cleaner["Service.Environment"]


@pytest.mark.process
def test_entry_point_raises_the_limit_of_open_files_and_keeps_its_pid() -> None:
    [entry_point] = re.findall(r"^ENTRYPOINT (.*)", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
    runtime = ["sh", "-c", 'ulimit -Sn 100; exec "$@"', "runtime"]
    command = [*runtime, *json.loads(entry_point), "sh", "-c", "echo $$; ulimit -Sn"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        pid, limit = map(int, process.stdout)
    assert pid == process.pid
    assert limit > 100
    assert "command" not in deployment("kubernetes.yaml")["template"]["spec"]["containers"][0]


def test_containers_stop_with_sigterm_and_allow_enough_time() -> None:
    docker, kubernetes = (DEPLOY / "Dockerfile").read_text(), (DEPLOY / "kubernetes.yaml").read_text()
    assert "\nSTOPSIGNAL SIGTERM\n" in docker
    assert re.search(r'^CMD \["/opt/venv/bin/batchq", "start"]', docker, re.MULTILINE)
    assert float(re.findall(r"--stop-timeout (\d+)", docker)[0]) > STOP_S + 5
    assert float(re.findall(r"terminationGracePeriodSeconds: (\d+)", kubernetes)[0]) > STOP_S + 5
    assert "\t" not in kubernetes
    # The probe must outlast the five-second timeout of `batchq ping`.
    assert float(re.findall(r"timeoutSeconds: (\d+)", kubernetes)[0]) > 5


def test_compose_file_gives_every_process_one_store_and_a_lasting_spool() -> None:
    model = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    services = model["services"]
    assert variables(str(model)) <= {f"BATCHQ_{key.upper()}" for key in rules()}
    for name in ("worker", "web", "dashboard"):
        settings = load({}, environ=services[name]["environment"])
        [(volume, place)] = (mount.split(":") for mount in services[name]["volumes"])
        assert (settings.url, volume) == ("redis://redis:6379/0", "spool")
        # An import keeps its state beside the spool.
        assert Path(settings.spool).parent == Path(place) == SYSTEM_STATE
    assert f"install -d -o batchq -g batchq {SYSTEM_STATE}\n" in (DEPLOY / "Dockerfile").read_text()
    # The variable would replace the project's table.
    assert "BATCHQ_DEDICATED" not in variables(str(model))
    assert float(services["worker"]["stop_grace_period"].removesuffix("s")) > STOP_S + 5


def test_compose_file_rotates_logs_with_a_driver_that_docker_and_podman_have() -> None:
    logging = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["worker"]["logging"]
    assert logging["driver"] == "json-file"
    assert "max-size" in logging["options"]


def test_documented_signals_match_those_that_the_master_handles() -> None:
    from batchq.master.signals import HANDLED

    page = (DEPLOY.parent / "docs" / "reference" / "operations.md").read_text()
    rows = re.findall(r"^\| ([A-Z0-9, ]+?) \|", page, re.MULTILINE)
    documented = {name for row in rows for name in row.split(", ")}
    assert documented == {number.name.removeprefix("SIG") for number in HANDLED} - {"CHLD", "USR2"}


def test_build_context_cannot_overwrite_the_image_environment() -> None:
    docker, kubernetes = (DEPLOY / "Dockerfile").read_text(), (DEPLOY / "kubernetes.yaml").read_text()
    [*_, workdir], [venv] = re.findall(r"WORKDIR (\S+)", docker), re.findall(r"-m venv (\S+)", docker)
    assert not Path(workdir, venv).is_relative_to(workdir)
    assert set(re.findall(r"([\w./]+)/bin/(?:batchq|pip)", docker + kubernetes)) == {venv}
    assert "**/.venv" in (DEPLOY.parent / ".dockerignore").read_text().split()


def test_time_zone_that_the_host_lacks_comes_from_a_dependency() -> None:
    dependencies = tomllib.loads((DEPLOY.parent / "pyproject.toml").read_text())["project"]["dependencies"]
    assert any(one.startswith("tzdata") for one in dependencies)
    zoneinfo.reset_tzpath([])
    try:
        assert str(zone_of("Asia/Calcutta")) == "Asia/Calcutta"
    finally:
        zoneinfo.reset_tzpath()


def deployment(name: str) -> dict:
    [found] = [one for one in yaml.safe_load_all((DEPLOY / name).read_text()) if one["kind"] == "Deployment"]
    return found["spec"]


@pytest.mark.parametrize("name", ["kubernetes.yaml", "keda.yaml"])
def test_pods_are_restricted_and_have_a_readiness_probe(name: str) -> None:
    spec = deployment(name)
    pod = spec["template"]["spec"]
    [container] = pod["containers"]
    assert pod["securityContext"] == {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    assert container["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "readOnlyRootFilesystem": True,
    }
    assert "/tmp" in [mount["mountPath"] for mount in container["volumeMounts"]]
    assert container["readinessProbe"]["httpGet"]["port"] == container["ports"][0]["name"]
    assert spec["minReadySeconds"] > 0


@pytest.mark.parametrize("name", ["kubernetes.yaml", "keda.yaml"])
def test_manifests_listen_on_the_address_that_the_kubelet_probes(name: str) -> None:
    [container] = deployment(name)["template"]["spec"]["containers"]
    pod_ip = {"fieldRef": {"fieldPath": "status.podIP"}}
    [variable] = [one["name"] for one in container["env"] if one.get("valueFrom") == pod_ip]
    assert variable == "BATCHQ_METRICS_HOST" or f"--host $({variable})" in " ".join(container["command"])


def test_pool_manifest_serves_its_probes_and_leaves_memory_to_the_containers_limit() -> None:
    [container] = deployment("kubernetes.yaml")["template"]["spec"]["containers"]
    settings = load({}, environ={one["name"]: one["value"] for one in container["env"] if "value" in one})
    assert settings.metrics_port == container["ports"][0]["containerPort"]
    assert container["readinessProbe"]["httpGet"]["path"] == "/readyz"
    assert "pip install prometheus_client" in (DEPLOY / "Dockerfile").read_text()
    assert settings.max_rss_hard_bytes is None
    assert container["resources"]["limits"]["memory"]


def test_pool_manifest_can_share_a_lasting_folder_for_feeds() -> None:
    text = (DEPLOY / "kubernetes.yaml").read_text()
    claim, pools = yaml.safe_load_all(text.replace("## ", ""))
    pod = pools["spec"]["template"]["spec"]
    [volume] = [one for one in pod["volumes"] if "persistentVolumeClaim" in one]
    [mount] = [one for one in pod["containers"][0]["volumeMounts"] if one["name"] == volume["name"]]
    assert volume["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"]
    assert claim["spec"]["accessModes"] == ["ReadWriteMany"]
    assert f'state_dir="{mount["mountPath"]}"' in text
    assert f"USER {pod['securityContext']['fsGroup']}\n" in (DEPLOY / "Dockerfile").read_text()
