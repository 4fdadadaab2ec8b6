"""Producers and pools agree on the store, wherever and whenever the settings are given."""

import runpy

import pytest

from batchq import App, ConfigError
from batchq.core.settings.config import ALIASES, rules
from batchq.core.settings.setting_names import SettingArguments


@pytest.fixture(autouse=True)
def isolated_directory(tmp_path, monkeypatch):
    for name in ("BATCHQ_URL", "BATCHQ_SPOOL"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("batchq.core.settings.config.default_spool", lambda environ=None: tmp_path / "default")
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")


def project(folder, spool):
    (folder / "shop").mkdir(parents=True)
    (folder / "pyproject.toml").write_text(f'[tool.batchq]\nspool = "{spool}"\n')
    (folder / "shop/tasks.py").write_text("from batchq import App\napp = App()\n")
    return runpy.run_path(str(folder / "shop/tasks.py"))["app"]


def test_typed_setting_arguments_match_the_settings():
    assert {*SettingArguments.__annotations__, "url"} == {*rules(), *ALIASES}


def test_declaring_handlers_does_not_freeze_the_settings(monkeypatch):
    app = App()
    handler = app.job(name="report", result=True)(print)
    kept = handler.options(result=True)
    app.schedule(handler.options(result=True), every=60)
    monkeypatch.setenv("BATCHQ_URL", "memory:")
    monkeypatch.setenv("BATCHQ_RESULT_KEEP", "7s")
    assert (app.settings.url, kept.enqueue().get().keep_ms) == ("memory:", 7000)


def test_flags_override_configured_settings_one_by_one():
    app = App(lease="9s", grace="1s", max_attempts=2)
    app.configure(url="memory:", grace="2s", max_attempts=3, timeout=None)
    settings = app.producer.set_flags({"max_attempts": "4", "url": None})
    assert (settings.url, settings.lease_ms, settings.grace_ms, settings.max_attempts) == ("memory:", 9000, 2000, 4)
    assert settings.sources["grace"] == "app.configure(grace=)"
    settings = app.configure({"max_attempts": "5"})
    assert (settings.url, settings.grace_ms, settings.max_attempts) == (None, 1000, 4)


def test_invalid_configuration_changes_nothing():
    app = App("memory:")
    with pytest.raises(ConfigError, match=r"app.configure\(leese=\).*did you mean lease"):
        app.configure(leese=3)
    assert app.producer.set_flags({}).url == "memory:"


def test_repeated_configure_leaves_the_store_open(tmp_path):
    app = App()
    app.configure(url="memory:")
    store = app.store
    app.configure(url="memory:")
    assert app.store is store
    with app.testing() as jobs:
        app.configure(url=f"spool:{tmp_path}/other")
        assert app.store is jobs.store
        assert app.enqueue("mail").get() is not None
    with app:
        assert app.store.traits.kind == "spool"


def test_configuring_after_the_default_spool_was_used_warns(caplog):
    app = App()
    app.enqueue("mail")
    app.configure(url="memory:")
    assert "configured_late" in caplog.text


def test_producer_in_another_directory_finds_its_project(tmp_path, caplog):
    (tmp_path / "elsewhere/pyproject.toml").write_text("[project]\nname = 'unrelated'\n")
    assert project(tmp_path / "app", "var").settings.store_url == f"spool:{tmp_path}/app/var"
    assert not caplog.text


def test_project_of_the_working_directory_wins_with_a_warning(tmp_path, caplog):
    (tmp_path / "elsewhere/pyproject.toml").write_text('[tool.batchq]\nurl = "memory:"\n')
    assert project(tmp_path / "app", "var").settings.store_url == "memory:"
    assert f"{tmp_path}/app/pyproject.toml names another store" in caplog.text
