"""The options, settings and startup message of `batchq start`."""

import json
from pathlib import Path

import pytest

from batchq.core.settings.config import rules
from tests.cli.apps import POOL_APP, SHOP_APP
from tests.support.commands import BATCHQ, Run, environment
from tests.support.pool_commands import call
from tests.support.rig import Rig
from tests.support.terminal import Terminal


@pytest.fixture
def shop(here: Path) -> Path:
    """Write a module `shop` that defines an App `app`."""
    (here / "shop.py").write_text(SHOP_APP)
    return here


@pytest.mark.parametrize("value", ["0", "-1", "2.5", "257", "100000", "08", "", "1_0", "\uff18", "four", "true", "nan"])
def test_invalid_process_count_is_refused(run: Run, shop: Path, value: str) -> None:
    run("start", "-n", value, "shop:app", only_parses=True).refused(2, "processes", "-n", "from 1 to 256")


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (("--lease", "soon"), ("lease", "--lease", "30s")),
        (("--lease", "0"), ("lease", "too short")),
        (("--lease-time", "3s"), ("--lease-time",)),
        (("--shutdown-timeout", "-5"), ("shutdown_timeout", "--shutdown-timeout")),
        (("--grace", "30s", "--shutdown-timeout", "10s"), ("grace", "shutdown_timeout")),
        (("--log-format", "xml"), ("log_format", "text, json")),
        (("-q", "critical:0"), ("queues", "1 to 100")),
        (("-q", "critical:x"), ("queues",)),
        (("-q", "a b"), ("queues",)),
        (("-q", "a", "-q", "a:2"), ("names a twice",)),
        (("--burst=never",), ("--burst", "ready")),
        (("--url", "http://x"), ("url", "--url")),
        (("--max-rss", "lots"), ("max_rss",)),
        (("stray",), ("stray",)),
    ],
)
def test_invalid_options_are_refused(run: Run, shop: Path, args: tuple[str, ...], expected: tuple[str, ...]) -> None:
    run("start", "-n", "1", "shop:app", *args, only_parses=True).refused(2, *expected)


def test_startup_message_is_a_block_on_a_terminal_and_one_event_elsewhere(run: Run, shop: Path, url: str) -> None:
    args = ("start", "-n", "1", "-q", "mail:5", "-q", "default", "--burst", "shop:app")
    with Terminal([*BATCHQ, *args], environment(BATCHQ_URL=url), shop, columns=60) as shown:
        assert shown.wait() == 0
        text = shown.text
    lines = text[text.index(" info started\n") :].splitlines()[1:]
    block = [line for line in lines if line.startswith("  ")]
    assert [line.split()[0] for line in block if line[2] != " "] == [
        *("version", "app", "store", "queues", "workers", "limits", "fallback")
    ]
    # A URL is never wrapped.
    assert all(len(line) <= 60 for line in block if url not in line)
    banner = " ".join(" ".join(block).split())
    assert "app shop:app 2 handlers" in banner
    assert f"store {url} (" in banner
    assert "queues mail:5 default workers 1 limits lease=15s timeout=none" in banner
    assert banner.endswith("fallback none: the store is a spool itself")
    piped = run(*args).ended(
        0, "started version=", "app=shop:app", f"store={url}", "queues=mail:5,default", "lease=15s"
    )
    assert len([line for line in piped.err.splitlines() if "started" in line]) == 1
    entries = [json.loads(line) for line in run(*args, "--log-format", "json").ended(0).err.splitlines()]
    [started] = [entry for entry in entries if entry["event"] == "started"]
    assert (started["app"], started["processes"], started["fallback"]) == ("shop:app", 1, "none")


def test_burst_option_does_not_consume_the_app_argument(run: Run, shop: Path) -> None:
    run("start", "--burst", "shop:ap").refused(3, "has no 'ap'")
    run("start", "--burst=ready", "shop:ap").refused(3, "has no 'ap'")


def test_every_setting_has_help_text() -> None:
    assert all(rule.help for rule in rules().values())


#: Environment variables, a line of pyproject.toml, and the expected parts of the error message.
INVALID_SETTINGS: dict[str, tuple[dict[str, str], str, tuple[str, ...]]] = {
    "unknown variable": ({"BATCHQ_LEASE_TME": "3"}, "", ("BATCHQ_LEASE_TME", "BATCHQ_LEASE")),
    "unknown key": ({}, "lease_tme = 3", ("lease_tme", "pyproject.toml", "lease")),
    "another case": ({}, "LEASE = 3", ("LEASE", "pyproject.toml", "lease")),
    "nested": ({}, "[tool.batchq.lease]\nms = 3", ("lease", "pyproject.toml")),
    "wrong type": ({}, 'lease = ["3s"]', ("lease", "pyproject.toml")),
    "no lease": ({"BATCHQ_LEASE": "0"}, "", ("lease", "BATCHQ_LEASE", "too short")),
    "no workers": ({"BATCHQ_PROCESSES": "-1"}, "", ("processes", "BATCHQ_PROCESSES")),
    "conflicting values": ({"BATCHQ_GRACE": "30s"}, 'shutdown_timeout = "10s"', ("grace", "shutdown_timeout")),
}


def test_invalid_setting_stops_start_and_valid_ones_follow_precedence(redis_rig: Rig) -> None:
    rig = redis_rig
    rig.app(POOL_APP)
    project = rig.folder / "pyproject.toml"
    for kind, (env, line, fragments) in INVALID_SETTINGS.items():
        project.write_text(line if line.startswith("[") else f"[tool.batchq]\n{line}\n")
        ran = call(rig, "start", "app:app", "-n", "1", **env)
        ran.refused(2, *fragments)
        assert "started" not in ran.err, kind
    project.write_text('[tool.batchq]\nlease = "40s"\ngrace = "4s"\nmax_attempts = 4\n')
    pool = rig.start("--lease", "10s", BATCHQ_LEASE="30s", BATCHQ_GRACE="3s")
    [started] = pool.lines("started")
    assert all(word in started.split() for word in ("lease=10s", "grace=3s", "max_attempts=4")), started
    assert pool.stop() == 0
