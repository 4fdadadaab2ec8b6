"""Settings that are explicitly set to zero."""

import pytest

from batchq.core.settings.config import load
from batchq.errors import ConfigError
from tests.support.pool_commands import call
from tests.support.rig import Rig

#: Setting -> its value when set to zero, or None if zero is refused.
ZEROS: dict[str, object] = {
    "lease": None,
    "grace": 0,
    "timeout": None,
    "max_attempts": None,
    "max_crashes": None,
    "max_lost": None,
    "result_keep": None,
    "result_max": None,
    "dead_keep": None,
    "dead_limit": 0,
    "max_payload": None,
    "enqueue_timeout": None,
    "socket_timeout": None,
    "mark_ttl": None,
    "remember": 0,
    "shutdown_timeout": 0,
    "unknown_grace": 0,
    "sweep": None,
    "processes": None,
    "max_jobs": None,
    "max_rss": None,
    "max_rss_hard": None,
    "watchdog": 0,
}


@pytest.mark.parametrize("source", ["flag", "code", "environment"])
@pytest.mark.parametrize("setting", ZEROS)
def test_zero_setting_is_kept_or_refused_but_never_treated_as_unset(setting: str, source: str) -> None:

    def read() -> object:
        given: dict[str, object] = {setting: 0 if source == "code" else "0"}
        if source == "environment":
            return load(environ={f"BATCHQ_{setting.upper()}": "0"})
        return load(code=given, environ={}) if source == "code" else load(given, environ={})

    expected = ZEROS[setting]
    if expected is None:
        with pytest.raises(ConfigError, match=setting):
            read()
        return
    settings = read()
    values = [
        getattr(settings, name) for name in (setting, f"{setting}_ms", f"{setting}_bytes") if hasattr(settings, name)
    ]
    assert values == [expected]


@pytest.mark.slow_variants("file")
@pytest.mark.parametrize("source", ["environment", "file"])
def test_config_command_shows_zero_settings_with_their_source(redis_rig: Rig, source: str) -> None:
    kept = [setting for setting, held in ZEROS.items() if held is not None]
    env = {f"BATCHQ_{setting.upper()}": "0" for setting in kept} if source == "environment" else {}
    if source == "file":
        lines = "".join(f"{setting} = 0\n" for setting in kept)
        (redis_rig.folder / "pyproject.toml").write_text(f"[tool.batchq]\n{lines}")
    shown = call(redis_rig, "config", "--json", **env).ended(0).json
    assert {shown[setting]["value"] for setting in kept} <= {"0", "0s", "0ms"}, [shown[one] for one in kept]
    assert all(shown[setting]["source"] != "default" for setting in kept)
