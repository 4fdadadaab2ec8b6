"""The output of `batchq config`."""

from pathlib import Path

from tests.support.commands import Run


def test_config_shows_each_value_and_its_source(run: Run, here: Path) -> None:
    (here / "pyproject.toml").write_text('[tool.batchq]\nlease = "30s"\n')
    env = {"BATCHQ_URL": "redis://user:secret@127.0.0.1:1/0", "BATCHQ_GRACE": "2s"}
    found = run("config", "--json", env=env).ended(0).json
    assert found["lease"]["value"] == "30s"
    assert "pyproject.toml" in found["lease"]["source"]
    assert found["grace"] == {"value": "2s", "source": "BATCHQ_GRACE"}
    assert found["max_attempts"] == {"value": "5", "source": "default"}
    assert "secret" not in found["url"]["value"]
    assert set(run("config", "--changed", "--json", env=env).json) == {"lease", "grace", "url"}
    assert run("config", "lease", "--json", env=env).json.keys() == {"lease"}
    assert run("config", "lease", env=env).out.splitlines()[1].split()[-2:] == ["--lease", "BATCHQ_LEASE"]
    run("config", "laese").refused(2, "did you mean lease")
