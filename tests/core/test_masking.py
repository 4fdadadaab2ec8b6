"""Masking of credentials in displayed URLs and job arguments."""

from dataclasses import replace

import pytest
from hypothesis import given, settings, strategies

from batchq import App
from batchq.core.reporting import masked_jobs, masking
from batchq.core.reporting.excerpts import shorten_text
from batchq.core.reporting.history import stored_rows
from batchq.core.reporting.masked_jobs import mask_job, mask_response
from batchq.core.reporting.masking import mask, mask_text
from batchq.core.util.json import orjson
from batchq.features.history.queries import RunFilter, find


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://example.org/hooks/order-events?shop=7&empty=", None),
        ("https://example.org/3f2b8c1e-5d4a-4b6f-9c7e-1a2b3c4d5e6f", "https://example.org/***"),
        ("https://example.org/in/k3y_of-the_shop-in_Berlin/new", "https://example.org/in/***/new"),
        ("https://example.org/products/Blue-running-shoes-size-42/phone15-pro-max-256gb-v2", None),
        ("https://example.org/cards/1234-5678-9012-3456-7890", "https://example.org/cards/***"),
        ("https://example.org/blog/how-we-made-the-queue-fast/2026", None),
        ("https://example.org/orders?id=3f2b8c1e-5d4a-4b6f-9c7e-1a2b3c4d5e6f", None),
        (
            "exceeded with url: /rates?api_key=k&day=7",
            "exceeded with url: /rates?api_key=***&day=7",
        ),
        ("https://ann:p@ss@example.org/a", "https://***@example.org/a"),
        (
            "https://example.org/a?shop=7&api_key=k&Token=a=b#sig=x",
            "https://example.org/a?shop=7&api_key=***&Token=***#sig=***",
        ),
        ("https://example.org/services/T01/B02/a1B2c3D4e5F6g7H8i9J0k1L2", "https://example.org/services/T01/B02/***"),
        ("postgresql+psycopg://ann:p@ss@db:5432/shop", "postgresql+psycopg://ann:***@db:5432/shop"),
        ("postgresql://db/shop?password=abc&sslmode=require", "postgresql://db/shop?password=***&sslmode=require"),
        ("wss://example.org/?token=abc", "wss://example.org/?token=***"),
        ("redis://:pass@cache/0", "redis://:***@cache/0"),
        ("s3://bucket/a1B2c3D4e5F6g7H8i9J0k1L2", None),
        ("ssh://git@example.org:22/shop@main", None),
        ("http://example.org?a1B2c3D4e5F6g7H8i9J0k1L2", "http://example.org?***"),
    ],
)
def test_urls_are_masked_inside_text(url, shown):
    masked = mask_text(f"POST {url} failed")
    assert masked == f"POST {shown or url} failed"
    assert mask_text(masked) == masked


def test_job_is_shown_without_credentials_and_stored_with_them():
    headers = {"Authorization": "Bearer abc", "X-Api-Key": "abc", "Idempotency-Key": "7", "X-Tenant": "7"}
    app = App("memory:")
    ref = app.call("deliver").enqueue(
        "https://example.org/?token=abc", {"key": 1}, headers=headers, query="a=1&sig=abc"
    )
    shown = mask_job(ref.get())
    assert shown.args == ["https://example.org/?token=***", {"key": 1}]
    assert shown.kwargs == {"headers": headers | {"Authorization": "***", "X-Api-Key": "***"}, "query": "a=1&sig=***"}
    assert ref.get().kwargs["headers"] == headers


@pytest.mark.parametrize("others", [{}, {"text": "a" * 2000}, {f"field{n}": n for n in range(90)}])
@pytest.mark.parametrize("name", ["query", "url"])
def test_history_masks_queries_without_headers(name, others):
    start = "wss://example.org/?" if name == "url" else ""
    row = orjson.dumps({"v": 1, "job": "fetch", "t": 1, "kwargs": {name: f"{start}a=1&token=abc", **others}})
    [stored] = stored_rows([row], with_arguments=True)
    assert orjson.loads(stored)["kwargs"][name] == f"{start}a=1&token=***"


def test_other_arguments_are_unchanged():
    value = {"query": "SELECT key=1", "headers": ["key"], "n": None}
    assert mask(value) == value


PARTS = ("https://", "HTTP://", "redis://", "a1B2c3D4e5", "a1B2c3D4e5" * 2, "token=", "ann:pw@", *'a/:@?#&. "<é')
texts = strategies.lists(strategies.sampled_from(PARTS), max_size=10).map("".join)


@pytest.mark.gate
@settings(max_examples=300)
@given(texts, texts)
def test_check_for_plain_urls_never_changes_what_is_masked(target, text):
    def masked():
        url = f"https://{target}"
        return mask_text(text), mask_text(f"{text} {url}"), mask_response(f"{text} {target}", url, {})

    with_check = masked()
    with pytest.MonkeyPatch.context() as patch:
        for module in (masking, masked_jobs):
            patch.setattr(module, "may_be_secret", lambda text: True)
        assert masked() == with_check


@pytest.mark.parametrize(
    "url",
    [
        "https://user:ZZZZZZ@example.org/",
        "redis://:ZZ@ZZZ@cache",
        "https://ZZ&ZZ@example.org",
        f"https://example.org/ZZ-{'Z' * 20}/a?n=1&x={'Z' * 20}",
    ],
)
def test_text_that_is_cut_inside_a_credential_keeps_no_part_of_it(url):
    for room in range(len(url) + 1):
        assert "Z" not in mask_text(shorten_text(url, room))


@pytest.mark.parametrize("others", [{}, {"text": "a" * 2000}, {f"field{n}": n for n in range(90)}])
@pytest.mark.parametrize("name", ["password", "new_Password", "accessToken", "client_secret", "API Key", "apikey"])
def test_string_with_a_secret_name_is_masked_but_reaches_the_handler(name, others):
    app, seen = App("memory:"), []

    @app.job(result=True)
    def create(user, token, **details):
        seen.append((token, details[name], details["nested"]))
        return {name: "tulip"}

    with app.testing() as jobs:
        ref = create.enqueue("ada", "tulip", **{name: "tulip"}, nested=[{name: "tulip"}], **others)
        jobs.run_pending()
        [run] = app.runs()
        for shown in (run, mask_job(ref.get())):
            assert list(shown.args) == ["ada", "***"]
            assert (shown.kwargs[name], shown.kwargs["nested"], shown.result) == ("***", [{name: "***"}], {name: "***"})
    assert seen == [("tulip", "tulip", [{name: "tulip"}])]


def test_positional_password_is_masked_in_the_run_of_a_cancelled_job(monkeypatch):
    # Without a pool's report, a removal records no arguments.
    monkeypatch.setattr("batchq.stores.removals._level", lambda *args: "full")
    app = App("memory:")
    log_in = app.job(name="log_in")(lambda user, password: None)
    with app.testing():
        app.cancel(log_in.enqueue("ada", "tulip").id)
        assert [run.args for run in find(app.store, RunFilter(removals=True))] == [["ada", "***"]]


def test_values_that_only_resemble_a_credential_are_recorded_whole():
    kwargs = {"max_tokens": "5", "token_id": "t7", "token": 3, "password": "", "key": "in/7.csv", "text": "a secret"}
    row = orjson.dumps({"t": 1, "job": "work", "names": "token_id passenger", "args": ["t7", "Ada"], "kwargs": kwargs})
    assert stored_rows([row], with_arguments=True) == [row]
    assert mask(kwargs) == kwargs


def test_celery_message_does_not_repeat_a_masked_argument():
    job = App("memory:").call("log_in").enqueue(password="tulip").get()
    metadata = {"celery": {"envelope": [{"kwargsrepr": "{'password': 'tulip'}"}]}, "tenant": "acme"}
    assert mask_job(replace(job, metadata=metadata)).metadata == {"celery": "***", "tenant": "acme"}
    assert mask_job(replace(job, metadata=metadata, kwargs={"user": "ada"})).metadata == metadata


@pytest.mark.parametrize("ending", masking._SECRET_ENDINGS)
@pytest.mark.parametrize("suffix", ["", " ", "2", "_1", "_confirm", "Confirmation", "_id", "s"])
def test_scan_of_a_row_finds_exactly_the_secret_names(ending, suffix):
    name, is_secret = f"new_{ending.title()}{suffix}", suffix not in ("_id", "s")
    assert masking.is_secret_name(name) == is_secret
    assert masking.has_masked_keys(orjson.dumps({name: "tulip"})) == is_secret
    assert masking.has_masked_keys(orjson.dumps({"names": f"user {name.replace(' ', '')} n"})) == is_secret


def test_patterns_that_scan_every_job_start_with_a_literal():
    """A budget of lines cannot see the time that a pattern takes."""
    patterns = masking._NAMES_IN_JSON, *masking._REQUESTS_IN_JSON.values()
    for one in (*masking._SECRET_KEYS.values(), *patterns):
        assert one.pattern[:3].strip(b'"').isalpha()


def test_search_for_a_password_ends_at_the_next_url():
    urls = "redis://one:6379,redis://two:6379,redis://ann:{}@three"
    assert masking.mask_passwords(urls.format("p/a@ss")) == urls.format("***")
