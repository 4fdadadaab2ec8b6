"""What Windows cannot do is refused with a remedy."""

import asyncio

import pytest

import batchq as library
from batchq import App, ConfigError, StoreUnavailable
from tests.support.servers import free_port


@pytest.mark.parametrize("settings", [{}, {"spool": "jobs"}, {"url": "spool:jobs"}])
def test_spool_is_refused_and_not_created(settings, folder):
    with pytest.raises(ConfigError, match=r"A spool is not available on Windows.*BATCHQ_EAGER=1.*Redis"):
        App(**settings).enqueue("note")
    assert list(folder.iterdir()) == []


def test_outage_raises_even_if_the_project_asks_for_a_fallback(folder):
    app = App(f"redis://127.0.0.1:{free_port()}/0", fallback=True, enqueue_timeout="100ms")
    with pytest.raises(StoreUnavailable):
        app.enqueue("note")
    with pytest.raises(StoreUnavailable):
        asyncio.run(app.aenqueue("note"))
    assert list(folder.iterdir()) == []


def test_map_is_refused():
    with pytest.raises(ConfigError, match="joblib"):
        library.map(abs, [-1])


def test_pool_in_a_program_is_refused():
    with pytest.raises(ConfigError, match="WSL"):
        App().pool()


@pytest.mark.parametrize(
    ("command", "remedy"),
    [
        ("start tasks:app", "WSL"),
        ("demo", "WSL"),
        ("stop", "where the pool runs"),
        ("spool status", "the host that has the spool"),
        ("top", "status --watch"),
        ("status", "BATCHQ_URL"),
        ("enqueue note --no-check", "BATCHQ_URL"),
    ],
)
def test_command_is_refused(batchq, command, remedy):
    [line] = batchq(*command.split(), code=2).splitlines()
    assert "is not available on Windows" in line
    assert remedy in line


@pytest.mark.parametrize("command", ["worker", "beat", "restart"])
def test_command_of_another_queue_says_where_to_run_ours(batchq, command):
    assert "(in WSL or a container)" in batchq(command, code=2)
