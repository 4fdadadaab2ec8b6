"""A timeout that leaves a durable job no time to wait for a failed replica."""

import pytest

from batchq import App
from batchq.core.checks.app_checks import handler_mistakes

SENTINEL = "redis+sentinel://127.0.0.1:1/main"


def warnings_of(url=SENTINEL, confirm="replicas:1", default_timeout=60, **options):
    app = App(url, enqueue_confirm=confirm, socket_timeout=5, timeout=default_timeout)
    app.job(name="pay", **{"durable": True} | options)(lambda: None)
    return [mistake.why for mistake in handler_mistakes(app.registry, app.settings, is_pool=True)]


@pytest.mark.parametrize("options", [{"timeout": 2}, {"default_timeout": 2}])
def test_short_timeout_is_reported_if_steps_are_confirmed(options):
    [warning] = warnings_of(**options)
    assert "pay can exceed its timeout of 2s" in warning


@pytest.mark.parametrize(
    "options", [{"timeout": 6}, {"durable": False}, {"confirm": "aof"}, {"url": "redis://127.0.0.1:1/0"}]
)
def test_other_handlers_and_settings_cause_no_warning(options):
    assert warnings_of(**{"timeout": 2} | options) == []
