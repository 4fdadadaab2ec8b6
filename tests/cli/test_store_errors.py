"""Commands whose store is unavailable or has an invalid URL."""

import socket
from pathlib import Path

import pytest

from tests.cli.apps import SHOP_APP
from tests.support.commands import Run
from tests.support.servers import free_port


@pytest.fixture
def shop(here: Path) -> Path:
    """Write a module `shop` that defines an App `app`."""
    (here / "shop.py").write_text(SHOP_APP)
    return here


COMMANDS = [
    ("status",),
    ("jobs",),
    ("show", "x"),
    ("enqueue", "deliver", "--no-fallback"),
    ("requeue", "x"),
    ("requeue", "--all"),
    ("cancel", "x"),
    ("purge", "--state", "dead"),
    ("pause", "default"),
    ("resume", "default"),
    ("workers",),
    ("check", "shop:app"),
]


@pytest.fixture(scope="module")
def closed_address() -> str:
    """Return a loopback host:port with no listener."""
    return f"127.0.0.1:{free_port()}"


@pytest.mark.parametrize("command", COMMANDS)
def test_unavailable_store_exits_with_4_and_hides_the_password(
    run: Run, shop: Path, closed_address: str, command: tuple[str, ...]
) -> None:
    secret = "s3cr:t%40%2F%252F"
    env = {"BATCHQ_URL": f"redis://user:{secret}@{closed_address}/0", "BATCHQ_ENQUEUE_TIMEOUT": "50ms"}
    done = run(*command, env=env).refused(4, closed_address)
    assert "s3cr" not in done.out + done.err
    done = run(*command, "--url", f"redis://:{secret}@{closed_address}/0", env={"BATCHQ_ENQUEUE_TIMEOUT": "50ms"})
    done.ended(4, closed_address, "BATCHQ_URL")
    assert "s3cr" not in done.out + done.err


def test_status_still_prints_json_when_the_store_is_unavailable(run: Run, closed_address: str) -> None:
    env = {"BATCHQ_URL": f"redis://{closed_address}/0", "BATCHQ_ENQUEUE_TIMEOUT": "50ms"}
    done = run("status", "--json", env=env).ended(4, closed_address)
    assert [problem["kind"] for problem in done.json["problems"]] == ["store_down"]
    assert done.json["store"]["up"] is False


@pytest.mark.parametrize("command", ["status", "workers"])
def test_server_that_never_replies_counts_as_unavailable(run: Run, command: str) -> None:
    """With -E, Python ignores PYTHONPATH, so the command has its real default timeouts."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        env = {"BATCHQ_URL": f"redis://127.0.0.1:{port}/0", "BATCHQ_SPOOL": "fallback"}
        run(command, env=env, python=("-E",)).refused(4, str(port))


@pytest.mark.parametrize("other", ["http://x", "redis", "spool:", "nonsense://x", "redis://"])
@pytest.mark.parametrize("command", [("status",), ("enqueue", "deliver")])
def test_invalid_store_url_is_refused(run: Run, other: str, command: tuple[str, ...]) -> None:
    run(*command, "--url", other).refused(2, "url", "--url")
