"""What a log filter or formatter reads from the stand-in of an exception."""

import json
import os
import sqlite3
from collections import OrderedDict
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import httpx
import pytest

from batchq.core.reporting.masked_errors import stand_in
from batchq.core.reporting.secrets import Secrets

TOKEN = "k7Qw2xLm9ZpR4tYv"


@pytest.fixture
def error():
    url, headers = f"https://example.org/orders?token={TOKEN}", {"Authorization": f"Bearer {TOKEN}"}
    request = httpx.Request("POST", url, headers=headers, json={"token": TOKEN})
    response = httpx.Response(500, request=request, json={"echo": [TOKEN]})
    with pytest.raises(httpx.HTTPStatusError) as raised:
        response.raise_for_status()
    raised.value.responses = {"last": [response]}
    return stand_in(raised.value, Secrets(lambda: {TOKEN: "***"}))


@pytest.mark.parametrize(
    "path",
    [
        "response.url",
        "response.url.params['token']",
        "response.text",
        "response.json()",
        "request",
        "request.content",
        "request.headers['authorization']",
        "request.headers.raw",
        "request.method, dict(error.request.headers)",
        "request.__dict__",
        "responses['last'][0].url",
    ],
)
def test_object_on_an_exception_shows_no_secret(error, path):
    value = eval(f"error.{path}")
    for text in (str(value), repr(value), f"{value}"):
        assert TOKEN not in text
        assert "***" in text


def test_other_facts_stay_readable(error):
    response = error.response
    assert (response.status_code, response.is_error, response.url.host) == (500, True, "example.org")
    assert "content-type" in response.headers
    assert response.status_code == httpx.codes.INTERNAL_SERVER_ERROR
    assert getattr(response, "missing", None) is None


def read_from_error(value):
    error = ValueError(TOKEN)
    error.value = value
    return stand_in(error, Secrets(lambda: {TOKEN: "***"})).value


def test_filter_can_test_the_class_of_an_object():
    original = read_from_error(sqlite3.IntegrityError(TOKEN))
    assert isinstance(original, sqlite3.DatabaseError)
    assert (type(original).__name__, str(original)) == ("IntegrityError", "***")


def test_subclasses_of_containers_are_json_and_keep_their_attributes():
    assert json.dumps(read_from_error(OrderedDict(token=[TOKEN]))) == '{"token": ["***"]}'
    url = read_from_error(urlsplit(f"https://example.org/?token={TOKEN}"))
    assert json.dumps(url) == '["https", "example.org", "/", "token=***", ""]'
    assert (url.hostname, url.geturl()) == ("example.org", "https://example.org/?token=***")


def test_sets_paths_and_ids_stay_usable():
    assert read_from_error({404, TOKEN}) - {404} == {"***"}
    assert os.fspath(read_from_error(Path("in", TOKEN))) == str(Path("in", "***"))
    assert read_from_error(key := uuid4()) is key
