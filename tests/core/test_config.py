"""Loading settings: precedence, validation and masking of passwords."""

import dataclasses
import os
import pwd
import tempfile
from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from batchq.core.settings import config
from batchq.core.settings import setting_types as kinds
from batchq.core.settings.config import Settings, load, masked, scrub
from batchq.errors import ConfigError


def write_project(folder: Path, body: str) -> Path:
    path = folder / "pyproject.toml"
    path.write_text(f"[tool.batchq]\n{body}\n")
    return path


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Return a directory whose pyproject.toml has no batchq settings."""
    (tmp_path / "pyproject.toml").write_text("[project]\nname = 'x'\n")
    return tmp_path


def load_error(**given: object) -> str:
    with pytest.raises(ConfigError) as caught:
        load(**given)  # type: ignore[arg-type]
    message = str(caught.value)
    assert "\n" not in message
    return message


def test_defaults_match_the_documentation(project: Path) -> None:
    settings = load(environ={"HOME": "/home/x"}, cwd=project)
    assert (settings.url, settings.app, settings.prefix) == (None, None, "bq")
    assert (settings.lease_ms, settings.grace_ms) == (15_000, 5_000)
    assert (settings.max_attempts, settings.max_crashes, settings.max_lost) == (5, 3, 10)
    assert (settings.result_keep_ms, settings.result_max_bytes) == (3_600_000, 65_536)
    assert (settings.dead_keep_ms, settings.dead_limit) == (30 * 86_400_000, None)
    assert (settings.max_payload_bytes, settings.enqueue_timeout_ms) == (1 << 20, 1_000)
    assert (settings.socket_timeout_ms, settings.mark_ttl_ms) == (5_000, 7 * 86_400_000)
    assert (settings.remember_ms, settings.shutdown_timeout_ms) == (86_400_000, 25_000)
    assert (settings.unknown_grace_ms, settings.timeout_ms, settings.queues) == (3_600_000, None, ())
    assert settings.strict_order is False
    assert 1 <= settings.processes <= 256
    assert {source for _, _, source in settings.effective()} == {"default"}


def test_precedence_is_flags_then_code_then_environment_then_file(project: Path) -> None:
    path = write_project(project, 'lease = "40s"\ngrace = 4\nmax_attempts = 4\nprefix = "file"')
    settings = load(
        {"lease": "10s"},
        code={"lease": "20s", "grace": 2},
        environ={"BATCHQ_LEASE": "30s", "BATCHQ_GRACE": "3", "BATCHQ_MAX_ATTEMPTS": "3"},
        cwd=project,
    )
    assert (settings.lease_ms, settings.grace_ms, settings.max_attempts, settings.prefix) == (10_000, 2_000, 3, "file")
    assert settings.sources == {
        "lease": "--lease",
        "grace": "App(grace=)",
        "max_attempts": "BATCHQ_MAX_ATTEMPTS",
        "prefix": f"[tool.batchq] of {path}",
    }


def test_nearest_pyproject_in_a_parent_directory_is_read(project: Path) -> None:
    write_project(project, "max_attempts = 9")
    inner = project / "project"
    deep = inner / "src" / "deep"
    deep.mkdir(parents=True)
    assert load(environ={}, cwd=deep).max_attempts == 9
    write_project(inner, "max_attempts = 7")
    assert load(environ={}, cwd=deep).max_attempts == 7


def test_paths_in_the_file_are_relative_to_the_file(project: Path) -> None:
    write_project(project, 'spool = "var/spool"\nurl = "spool:./var/other"')
    deep = project / "a" / "b"
    deep.mkdir(parents=True)
    settings = load(environ={}, cwd=deep)
    assert settings.spool == str(project / "var/spool")
    assert settings.url == f"spool:{project / 'var/other'}"
    assert load({"spool": "x"}, environ={}, cwd=deep).spool == "x"


@pytest.mark.parametrize(
    ("written", "ms"),
    [
        ("30s", 30000),
        ("5m", 300000),
        ("1h", 3600000),
        ("2d", 172800000),
        ("500ms", 500),
        ("30", 30000),
        (" 1.5s ", 1500),
        (30, 30000),
        (0.25, 250),
        (timedelta(minutes=2), 120000),
        ("0.0001s", 1),
    ],
)
def test_valid_duration_is_parsed(written: object, ms: int) -> None:
    assert kinds.duration_ms(written) == ms


@pytest.mark.parametrize(
    "written",
    [
        "half a minute",
        "",
        "-1",
        "-1s",
        "1_000",
        "0x10",
        "\uff11\uff10",
        "inf",
        "nan",
        "1e3",
        "5 min",
        "10ss",
        True,
        None,
        -1,
        float("nan"),
        float("inf"),
        [],
        timedelta(seconds=-1),
    ],
)
def test_invalid_duration_is_refused(written: object) -> None:
    with pytest.raises(ValueError, match=r"duration|finite"):
        kinds.duration_ms(written)


@given(st.integers(min_value=0, max_value=10**12))
def test_formatted_duration_can_be_parsed_again(ms: int) -> None:
    """The output of `batchq check` must be valid in a settings file."""
    assert kinds.duration_ms(kinds.show_duration(ms)) == ms


@given(st.integers(min_value=0, max_value=2**60))
def test_formatted_size_can_be_parsed_again(size: int) -> None:
    assert kinds.size_bytes(kinds.show_size(size)) == size


@pytest.mark.parametrize(
    ("written", "size"), [("64KiB", 65_536), ("1MiB", 1 << 20), ("2G", 2 << 30), ("100", 100), (7, 7)]
)
def test_valid_size_is_parsed(written: object, size: int) -> None:
    assert kinds.size_bytes(written) == size


def test_invalid_value_error_names_setting_value_source_and_remedy(project: Path) -> None:
    message = load_error(environ={"BATCHQ_LEASE": "half a minute"}, cwd=project)
    assert message == 'lease: "half a minute" is not a valid duration (from BATCHQ_LEASE); use 30s or 30'


def test_invalid_port_error_suggests_a_port(project: Path) -> None:
    message = load_error(environ={"BATCHQ_METRICS_PORT": "70000"}, cwd=project)
    expected = "is not a valid port from 0 to 65535 (from BATCHQ_METRICS_PORT); use 9464, 0 for any free port, or none"
    assert message == f'metrics_port: "70000" {expected}'


@pytest.mark.parametrize("value", ["0", "-1", "2.5", "100000", "08", "1_0", "", "eight", 0, -1, 2.5, 100_000, True, []])
def test_invalid_number_of_processes_is_refused(project: Path, value: object) -> None:
    message = load_error(overrides={"processes": value}, environ={}, cwd=project)
    assert message.startswith("processes: ")
    assert "whole number from 1 to 256 (from -n)" in message


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("lease", 0),
        ("lease", -5),
        ("lease", "2000d"),
        ("max_attempts", 0),
        ("result_max", "64 potatoes"),
        ("log_format", "xml"),
        ("strict_order", "perhaps"),
        ("url", "mysql://x"),
        ("prefix", "a b"),
        ("queues", "a,a"),
        ("queues", "a:0"),
        ("queues", "a b"),
        ("queues", 7),
        ("max_attempts", "5"),
        ("strict_order", 1),
        ("spool", ""),
        ("durability", "none"),
        ("max_payload", "1GiB"),
        ("max_rss", "5"),
        ("lease", "1" * 5000),
        ("dead_limit", 2**40),
    ],
)
def test_invalid_value_in_code_or_file_is_refused_with_its_source(project: Path, key: str, value: object) -> None:
    assert f"(from App({key}=))" in load_error(code={key: value}, environ={}, cwd=project)
    if isinstance(value, str):
        path = write_project(project, f'{key} = "{value}"')
        message = load_error(environ={}, cwd=project)
        assert message.startswith(f"{key}: ")
        assert str(path) in message
        assert len(message) < 600


@pytest.mark.parametrize(
    ("variable", "suggestion"),
    [
        ("BATCHQ_LEASE_TME", "BATCHQ_LEASE"),
        ("BATCHQ_MAXATTEMPTS", "BATCHQ_MAX_ATTEMPTS"),
        ("batchq_lease", "BATCHQ_LEASE"),
        ("BATCHQ_GRACEE", "BATCHQ_GRACE"),
    ],
)
def test_unknown_environment_variable_is_refused_with_a_suggestion(
    project: Path, variable: str, suggestion: str
) -> None:
    message = load_error(environ={variable: "3"}, cwd=project)
    assert message.startswith(f"{variable}: no such setting (from the environment)")
    assert f"did you mean {suggestion}?" in message


@pytest.mark.parametrize(
    ("line", "suggestion"), [("lease_tme = 3", "lease"), ("LEASE = 3", "lease"), ("max-attempts = 3", "max_attempts"),
                       ("maxAttempts = 3", "max_attempts"), ("[tool.batchq.lease]\nms = 3", "lease")]
)  # fmt: skip
def test_unknown_key_in_the_file_is_refused_with_a_suggestion(project: Path, line: str, suggestion: str) -> None:
    path = write_project(project, line)
    message = load_error(environ={}, cwd=project)
    assert suggestion in message
    assert str(path) in message


def test_unknown_flag_or_argument_is_refused_with_a_suggestion(project: Path) -> None:
    assert load_error(code={"lese": 3}, cwd=project) == "lese: no such setting (from App(lese=)); did you mean lease?"
    assert "(from --max-atempts); did you mean max_attempts?" in load_error(overrides={"max_atempts": 3}, cwd=project)


def test_internal_and_kubernetes_variables_are_ignored(project: Path) -> None:
    """Kubernetes sets BATCHQ_* variables in every pod if a service is named batchq."""
    environ = {
        "BATCHQ__HANDOVER": "7",
        "BATCHQ_SERVICE_HOST": "10.0.0.1",
        "BATCHQ_SERVICE_PORT_HTTP": "80",
        "BATCHQ_PORT": "tcp://10.0.0.1:80",
        "BATCHQ_PORT_80_TCP_ADDR": "10.0.0.1",
        "BATCHQ_REDIS_SERVICE_HOST": "10.0.0.2",
        "BATCHQ_REDIS_PORT_6379_TCP": "tcp://10.0.0.2:6379",
        "BATCHQ_METRICS_PORT": "tcp://10.0.0.3:9464",
        "BATCHQ_URL": "",
        "BATCHQ_GRACE": "1",
    }
    settings = load(environ=environ, cwd=project)
    assert settings.sources == {"grace": "BATCHQ_GRACE"}


def test_conflicting_values_are_refused_and_defaults_adapt(project: Path) -> None:
    message = load_error(overrides={"grace": "30s", "shutdown_timeout": "5s"}, environ={}, cwd=project)
    assert "grace: 30s (from --grace) is more than shutdown_timeout, 5s (from --shutdown-timeout)" in message
    message = load_error(overrides={"sweep": 3}, environ={"BATCHQ_LEASE": "2"}, cwd=project)
    assert "--sweep" in message
    assert "BATCHQ_LEASE" in message
    assert load({"shutdown_timeout": 2}, environ={}, cwd=project).shutdown_timeout_ms == 2_000
    assert load({"lease": "300ms"}, environ={}, cwd=project).sweep_ms == 100
    assert load(environ={}, cwd=project).sweep_ms == 1_000


def test_malformed_pyproject_is_refused_with_its_path(project: Path) -> None:
    (project / "pyproject.toml").write_text("[tool.batchq\n")
    assert str(project / "pyproject.toml") in load_error(environ={}, cwd=project)
    (project / "pyproject.toml").write_text("[tool]\nbatchq = 3\n")
    assert "expected a table, found 3" in load_error(environ={}, cwd=project)


def test_queue_weights_are_the_same_from_every_source(project: Path) -> None:
    expected = (("critical", 5), ("default", 1))
    assert load(environ={"BATCHQ_QUEUES": "critical:5, default"}, cwd=project).queues == expected
    assert load({"queues": ("critical:5", "default")}, environ={}, cwd=project).queues == expected
    write_project(project, "queues = { critical = 5, default = 1 }")
    assert load(environ={}, cwd=project).queues == expected
    write_project(project, 'queues = ["critical:5", "default"]')
    assert load(environ={}, cwd=project).queues == expected


def test_default_spool_falls_back_from_the_system_path_to_xdg_state_home_to_home(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    environ = {"HOME": "/home/x", "XDG_STATE_HOME": "/state"}
    monkeypatch.setattr(config, "SYSTEM_SPOOL", project / "var" / "batchq" / "spool")
    assert load(environ=environ, cwd=project).spool == str(project / "var" / "batchq" / "spool")
    monkeypatch.setattr(config.os, "access", lambda path, mode: False)
    assert load(environ=environ, cwd=project).spool == "/state/batchq/spool"
    for xdg in ("", "relative"):
        environ["XDG_STATE_HOME"] = xdg
        assert load(environ=environ, cwd=project).spool == "/home/x/.local/state/batchq/spool"
    assert load(environ=environ, cwd=project).store_url == "spool:/home/x/.local/state/batchq/spool"
    assert load(environ=environ | {"BATCHQ_SPOOL": "/x"}, cwd=project).spool == "/x"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")
def test_inaccessible_system_spool_falls_back_to_the_home_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder) / "batchq" / "spool"
        place.mkdir(parents=True)
        monkeypatch.setattr(config, "SYSTEM_SPOOL", place)
        os.setresuid(12345, 12345, 0)
        try:
            found = config.default_spool({"HOME": "/home/x"})
        finally:
            os.setresuid(0, 0, 0)
    assert str(found) == "/home/x/.local/state/batchq/spool"


def test_spool_is_found_for_a_user_without_a_home_directory(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:

    def no_such_user(uid: int) -> None:
        raise KeyError(uid)

    monkeypatch.delenv("HOME", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", no_such_user)
    monkeypatch.setattr(config.os, "access", lambda path, mode: False)
    assert load(environ={"BATCHQ_SPOOL": "/x"}, cwd=project).spool == "/x"
    assert load(environ={"XDG_STATE_HOME": "/state"}, cwd=project).spool == "/state/batchq/spool"
    assert load(environ={}, cwd=project).spool == str(config.SYSTEM_SPOOL)


def test_pyproject_may_have_a_byte_order_mark_and_home_relative_paths(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/ann")
    (tmp_path / "pyproject.toml").write_text('[tool.batchq]\r\npid_file = "~/batchq.pid"\r\n', "utf-8-sig")
    settings = load({"spool": "~/a"}, environ={"BATCHQ_URL": "spool:~/a"}, cwd=tmp_path)
    assert settings.pid_file == "/home/ann/batchq.pid"
    assert (settings.spool, settings.url) == ("/home/ann/a", "spool:/home/ann/a")


def test_existing_spool_in_a_folder_named_tilde_stays_in_use(tmp_path):
    (tmp_path / "~/jobs").mkdir(parents=True)
    (tmp_path / "pyproject.toml").write_text('[tool.batchq]\nspool = "~/jobs"\n')
    assert load(environ={}, cwd=tmp_path).spool == str(tmp_path / "~/jobs")


SECRETS = ["hunter2", "p@ss:w/rd", "p%40ss", "sch\u00f6n", "a?b=c", "x&y#z", "***"]


@pytest.mark.parametrize("secret", SECRETS)
@pytest.mark.parametrize("scheme", ["redis", "rediss", "unix", "http"])
def test_masked_url_hides_the_password(scheme: str, secret: str) -> None:
    for userinfo in (f"user:{secret}", f":{secret}", secret):
        shown = masked(f"{scheme}://{userinfo}@db.example:6379/0?password={'q' + 'w'}&client_name=x")
        assert shown in (
            f"{scheme}://user:***@db.example:6379/0?password=***&client_name=x",
            f"{scheme}://:***@db.example:6379/0?password=***&client_name=x",
            f"{scheme}://***@db.example:6379/0?password=***&client_name=x",
        )


def test_url_without_a_password_is_not_masked() -> None:
    for url in ("redis://127.0.0.1:6379/0", "unix:///run/redis.sock?db=1", "spool:/var/a@b", "memory:"):
        assert masked(url) == url


def test_password_is_hidden_in_errors_repr_and_effective_settings(project: Path) -> None:
    url = "redis://user:hunter2@db/0"
    settings = load({"url": url}, environ={}, cwd=project)
    assert settings.url == url
    assert "hunter2" not in repr(settings) + str(settings.effective())
    for wrong in ("mysql://user:hunter2@db/0", "redis:/user:hunter2@db/0", "redis://user:hunter2@d b/0"):
        assert "hunter2" not in load_error(environ={"BATCHQ_URL": wrong}, cwd=project)


def test_scrub_removes_the_raw_and_the_percent_decoded_password() -> None:
    text = scrub("can't log in with p%40ss, that is p@ss", "redis://u:p%40ss@db/0")
    assert text == "can't log in with ***, that is ***"
    assert scrub("as it is", "redis://db/0") == "as it is"
    assert scrub("as it is", None) == "as it is"


def test_every_setting_has_a_rule_and_a_unit_suffix() -> None:
    rules = config.rules()
    fields = {one.name for one in dataclasses.fields(Settings)} - {"sources"}
    assert {rule.name for rule in rules.values()} == fields
    for key, rule in rules.items():
        unit = {kinds.Duration: "_ms", kinds.Size: "_bytes"}.get(type(rule.kind), "")
        assert rule.name == key + unit


def test_effective_values_can_be_loaded_from_the_environment(project: Path) -> None:
    settings = load(
        {"lease": "2s", "queues": ["a:3", "b"], "max_rss": "200MiB", "timeout": "90s"}, environ={}, cwd=project
    )
    environ = {f"BATCHQ_{key.upper()}": shown for key, shown, _ in settings.effective() if shown != "none"}
    assert load(environ=environ, cwd=project) == settings
