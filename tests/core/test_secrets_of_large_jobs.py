"""The search for a job's secrets skips the large parts that have none, and must find the same as a search of all."""

import json
import random
from urllib.parse import quote, quote_plus

import pytest

from batchq import App
from batchq.core.reporting import masked_jobs
from batchq.core.reporting.secrets import spellings
from tests.support.seeds import asked_seeds

SECRETS = [
    {"password": "tulip garden!"},
    {"headers": {"X-Api-Key": "rose-garden", "Accept": "text/" + "html" * 100}, "query": "sig=lily-garden"},
    {"Authorization": "Bearer iris-garden"},
    ["redis://ann:fern-garden@cache/0"],
    {"link": "https://example.org/hooks/a1B2c3D4e5F6g7H8i9J0k1L2?token=moss-garden"},
]
HARMLESS = ["https://example.org/items?page=2", "text " * 80, 7, None, {"max_tokens": 5}]


def draw(rng, depth):
    if not depth:
        return rng.choice(SECRETS if rng.random() < 0.02 else HARMLESS)
    items = [draw(rng, rng.randrange(depth)) for _ in range(4)]
    return items if rng.random() < 0.5 else dict(zip(("a", "b", "query", "headers"), items, strict=True))


@pytest.mark.parametrize("seed", asked_seeds("1"))
def test_skipping_parts_loses_no_secret(seed, monkeypatch):
    rng = random.Random(seed)
    calls = [([draw(rng, 5)], {"event": draw(rng, 3)}, "event") for _ in range(100)]
    found = [masked_jobs._hidden_in_call(*call) for call in calls]
    monkeypatch.setattr(masked_jobs, "_MIN_PRUNED_BYTES", 1 << 30)
    assert found == [masked_jobs._hidden_in_call(*call) for call in calls]
    assert 20 < sum(map(bool, found)) < 100


def test_spellings_include_those_of_python_json_and_urls():
    for character in (*map(chr, range(128)), "é", "%2F", "%20"):
        secret = f"tulip{character}garden"
        in_urls = quote(secret), quote(secret, safe=""), quote_plus(secret)
        assert {secret, repr(secret)[1:-1], json.dumps(secret)[1:-1], *in_urls} <= spellings(secret)


@pytest.mark.parametrize("password", ["tulip-garden", 'tulip"garden\\'])
def test_large_job_hides_its_password_in_other_arguments_and_after_the_handler_has_changed_them(password):
    app = App("memory:")

    @app.job(result=True)
    def sign_in(account, note, event):
        return f"used {account.pop('password')}"

    with app.testing() as jobs:
        sign_in.enqueue({"password": password}, f"it is {password!r}", {"lines": ["text " * 80] * 20})
        jobs.run_for("1s")
        [run] = app.runs()
    assert (run.args[:2], run.result) == ([{"password": "***"}, "it is '***'"], "used ***")


@pytest.mark.parametrize("password", ["tulip-garden", ""])
def test_key_in_a_quoted_connection_error_is_removed_from_the_result(password):
    app = App("memory:")

    @app.job(result=True)
    def report(account, errors):
        return errors[0].rpartition("=")[2]

    with app.testing() as jobs:
        report.enqueue({"password": password}, ["Max retries exceeded with url: /v1/items?key=moss-garden"] * 10)
        jobs.run_for("1s")
        [run] = app.runs()
    assert run.result == "***"


@pytest.mark.parametrize("padding", ["", "x" * 5000], ids=["small", "large"])
def test_key_in_a_quoted_connection_error_is_masked_under_a_name(padding):
    app = App("memory:")
    error = "Max retries exceeded with url: /v1/items?key="

    @app.job(result=True)
    def report(event, *, error, padding):
        return {"error": error}

    with app.testing() as jobs:
        report.enqueue({"error": f"{error}moss-garden"}, error=f"{error}fern-garden", padding=padding)
        jobs.run_for("1s")
        [run] = app.runs()
    masked = {"error": f"{error}***"}
    assert (run.args[0], run.kwargs["error"], run.result) == (masked, masked["error"], masked)
