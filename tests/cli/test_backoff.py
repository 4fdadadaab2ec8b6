"""The table, histograms and images of `batchq backoff`."""

from pathlib import Path

import pytest

from tests.cli.apps import APP
from tests.support.commands import Run
from tests.support.dependencies import require


@pytest.fixture
def app(here: Path) -> str:
    (here / "shop.py").write_text(APP)
    return "shop:app"


def test_default_policy_lists_each_retry(run: Run) -> None:
    done = run("backoff", "--json").ended(0).json
    assert done["attempts"] == 5
    assert [step["base_ms"] for step in done["steps"]] == [1000, 2000, 4000, 8000]
    out = run("backoff").ended(0).out
    assert "Attempt 5 is the last: dead 15s after the first failure" in out
    assert "3.2s" in out
    assert "█" in out


def test_job_option_uses_the_handlers_policy(run: Run, app: str) -> None:
    done = run("backoff", "--job", "deliver", "--app", app, "--json").ended(0).json
    assert [(step["low_ms"], step["high_ms"]) for step in done["steps"]] == [(2000, 2000), (4000, 4000)]
    assert run("backoff", "--job", "plain", "--json", env={"BATCHQ_APP": app}).ended(0).json["attempts"] == 5
    run("backoff", "--job", "nope", "--app", app).refused(1, "handler 'nope'", "deliver, plain")
    run("backoff", "--job", "deliver").refused(2, "no app given")


def test_herd_option_compares_retries_with_and_without_jitter(run: Run) -> None:
    args = ("backoff", "--herd", "1000", "--fixed", "--base", "10s", "--full-jitter", "--attempts", "3")
    found = run(*args, "--json").ended(0).json["herd"]
    assert (found["returns"], found["peak_without"]) == (2000, 1000)
    assert found["peak_jittered"] < 50
    out = run(*args).ended(0).out
    assert "without jitter: at most 1,000 within 100ms" in out
    assert all(len(line) <= 80 for line in out.splitlines())


@pytest.mark.slow_variants("png")
@pytest.mark.parametrize("kind", ["svg", "png"])
def test_image_is_written_in_the_requested_format(run: Run, here: Path, kind: str) -> None:
    require("matplotlib")
    run("backoff", "--herd", "10", f"--{kind}", f"out.{kind}").ended(0)
    data = (here / f"out.{kind}").read_bytes()
    assert data.startswith(b"\x89PNG" if kind == "png" else b"<?xml")


def test_ascii_terminal_gets_ascii_bars(run: Run) -> None:
    out = run("backoff", "--herd", "10", env={"LC_ALL": "C", "PYTHONIOENCODING": "ascii"}).ended(0).out
    assert out.isascii()
    assert "####" in out


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("--jitter", "20%"), "fraction"),
        (("--jitter", "2"), "fraction"),
        (("--attempts", "1"), "--attempts"),
        (("--delays", "1s,x"), "--delays"),
        (("--delays", "1s", "--base", "2s"), "--delays"),
        (("--job", "deliver", "--base", "2s"), "--job"),
        (("--herd", "0"), "--herd"),
    ],
)
def test_invalid_options_are_refused(run: Run, args: tuple[str, ...], message: str) -> None:
    run("backoff", *args).refused(2, message)
