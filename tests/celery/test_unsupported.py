"""Each signal and command of the installed Celery is either handled or named."""

import re
from pathlib import Path

import pytest

from tests.support.dependencies import require

require("celery")

import celery  # noqa: E402
from celery import signals  # noqa: E402
from celery.worker.control import Panel  # noqa: E402

import batchq.celery  # noqa: E402
from batchq.celery import control, unsupported  # noqa: E402
from batchq.core.settings.config import Settings  # noqa: E402

MANUAL = (Path(__file__).parents[2] / "docs" / "reference" / "celery.md").read_text()
#: The modules of Celery that run under batchq.
CELERY_MODULES = ("app/amqp.py", "app/log.py", "app/trace.py", "loaders/base.py", "worker/request.py")


def test_every_signal_is_sent_or_named():
    paths = [Path(celery.__file__).parent / name for name in CELERY_MODULES]
    paths += Path(batchq.celery.__file__).parent.glob("*.py")
    source = "".join(path.read_text() for path in paths)
    sent = {"".join(names) for names in re.findall(r"signals\.(\w+)\.send|_on_thread\(\s*signals\.(\w+)", source)}
    assert sent == unsupported.SENT_SIGNALS
    assert unsupported.signal_names() - sent == unsupported.UNSENT_SIGNALS.keys()
    assert [
        name for name in unsupported.UNSENT_SIGNALS if re.sub("(?<=eventlet_pool_).*", "*", name) not in MANUAL
    ] == []


def test_every_command_is_answered_or_named():
    answered = {name for name in dir(control.Commands) if not name.startswith("_")}
    assert Panel.meta.keys() - answered == control.UNSUPPORTED.keys()
    assert [name for name in Panel.meta if f"`{name}`" not in MANUAL] == []


@pytest.mark.parametrize(
    ("name", "settings", "runs_beat", "is_named"),
    [
        ("beat_init", {}, True, True),
        ("beat_init", {}, False, False),
        ("eventlet_pool_started", {}, True, True),
        ("heartbeat_sent", {}, True, False),
        ("heartbeat_sent", {"preload": False}, True, True),
        ("setup_logging", {"log_format": "text"}, True, False),
        ("setup_logging", {"log_format": "json"}, True, True),
    ],
)
def test_receiver_of_a_signal_that_is_not_sent_is_named(name, settings, runs_beat, is_named):
    def named():
        warnings = unsupported.unsent_signals(Settings(**settings), runs_beat=runs_beat)
        return any(warning.startswith(f"The signal {name} is not sent.") for warning in warnings)

    def receiver(**_):
        pass

    assert not named()
    getattr(signals, name).connect(receiver)
    try:
        assert named() == is_named
    finally:
        getattr(signals, name).disconnect(receiver)


def test_custom_commands_options_and_strategies_are_named(site, monkeypatch):
    monkeypatch.setitem(Panel.data, "drain", lambda state: None)
    site.app.user_options["worker"].add("--region")

    @site.app.task(name="batched", shared=False, Strategy=staticmethod(print))
    def batched(requests):
        pass

    names = [warning.partition(" is not")[0] for warning in unsupported.unsupported(site.app)]
    assert names == ["app.user_options", "The control command drain", "The Strategy of batched"]
