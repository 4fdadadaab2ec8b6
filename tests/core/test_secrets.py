"""A value that is masked in a job's arguments is removed from its other texts."""

import json
from dataclasses import replace
from hashlib import md5
from urllib.parse import quote, quote_plus

import pytest

from batchq import App, current_job
from batchq.core.reporting.masked_jobs import mask_job, names_for_masking, secrets_of
from batchq.core.reporting.secrets import Secrets
from tests.support.dependencies import require

SECRET = "vK7pQ2wZ9x"
UUID = "3f2b8c1e-7a4d-4e9b-b5c6-0d1e2f3a4b5c"


@pytest.mark.parametrize(
    "kwargs",
    [
        {"password": SECRET},
        {"users": [{"api_key": f"{SECRET}\n"}]},
        {"private_key": f"-----BEGIN KEY-----\n{SECRET * 2}\n-----END KEY-----"},
        {"headers": {"Authorization": f"Bearer {SECRET}"}},
        {"headers": {"Cookie": f"theme=dark; session={SECRET}"}},
        {"dsn": f"postgresql://ann:{SECRET}@db/shop", "command": f"--password {SECRET}"},
        {"link": f"https://example.org/join?token={SECRET}", "body": f"Your code is {SECRET}."},
        {"body": f"See https://example.org/join?sig={SECRET}."},
        {"url": f"https://example.org/in/{SECRET * 2}"},
        {"query": f"a=1&sig={SECRET}"},
    ],
)
def test_each_kind_of_masked_value_is_removed(kwargs):
    assert secrets_of([], kwargs).remove(f"refused {SECRET * 2}").replace("******", "***") == "refused ***"


@pytest.mark.parametrize("spell", [str, repr, json.dumps, quote, quote_plus, str.encode, lambda text: repr(f'"{text}')])
def test_secret_is_removed_in_each_spelling(spell):
    secret = "it's a/b\\c é"
    assert "it" not in secrets_of([], {"token": secret}).remove(str(spell(secret)))


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("got vK7pQ2…", "got ***…"),
        ("input_value='vK7p...wZ9x', type=dict", "input_value='***...***', type=dict"),
        ("input_value='example....2wZ9x', type=dict", "input_value='example....***', type=dict"),
        ("a" * 100 + " vK7pQ", "a" * 100 + " ***"),
        ("short vK7pQ", "short vK7pQ"),
        ("Loading...", "Loading..."),
    ],
)
def test_rest_of_a_cut_secret_is_removed(text, shown):
    assert secrets_of([SECRET], {}, "password").remove_from([text]) == [shown]


def test_ordinary_words_and_ids_stay_visible():
    kwargs = {"passphrase": "correct horse battery", "token": "2", "url": f"https://example.org/{UUID}", "id": UUID}
    text = f"status 502: the battery of {UUID} is not correct at example.org"
    assert secrets_of([], kwargs).remove(text) == text


@pytest.mark.parametrize(
    "kwargs",
    [
        {
            "url": "https://example.org/?keywords=python&author=Tolkien&assignee=octocat&design=default&passengers=adults"
        },
        {"headers": {"Cookie": f"theme=default; session={SECRET}; lang=python"}},
    ],
)
def test_search_terms_and_the_words_of_a_cookie_stay_visible(kwargs):
    text = "/usr/lib/python3: no default for Tolkien, octocat or adults"
    assert secrets_of([], kwargs).remove(text) == text


@pytest.mark.parametrize("name", ["authorization", "authorisation", "oauth", "authorkey", "codesignature", "awssig"])
def test_parameter_that_resembles_an_ordinary_word_is_still_masked(name):
    assert secrets_of([f"https://example.org/?{name}=sesame"], {}).remove("sesame") == "***"


def test_event_names_its_job_even_if_an_argument_hides_that_name(caplog):
    app = App("memory:")

    @app.job(max_attempts=1)
    def fetch(url, token):
        raise ValueError(f"404 for {url}")

    with app.testing() as jobs:
        fetch.options(job_id=UUID).enqueue(f"https://example.org/orders/{UUID}", "default")
        jobs.run_pending()
    [keys] = [record.batchq for record in caplog.records if record.batchq["event"] == "died"]
    assert (keys["queue"], keys["job"], keys["error"]) == ("default", UUID, "404 for https://example.org/orders/***")


def test_text_is_compared_only_with_the_secrets_that_it_may_have():
    tokens = [md5(b"%d" % n).hexdigest() for n in range(1000)]
    secrets = secrets_of([[{"token": token} for token in tokens]], {})
    text = f"got {tokens[7]}, {tokens[8][:9]}… and …{tokens[9][-9:]}"
    assert secrets.remove(text) == "got ***, ***… and …***"
    assert len(secrets._candidates(text)) < 20


def test_value_that_is_too_short_for_a_secret_needs_no_search():
    secrets = Secrets(lambda: pytest.fail("The job was searched."))
    value = {"status": "sent", "attempts": [1, "ok"]}
    assert secrets.remove_from(value) is value


def test_secret_is_removed_from_keys_but_renames_no_field():
    value = {SECRET: "sent", "password": 1}
    value["self"] = value
    secrets = secrets_of([], {"token": SECRET, "password": "password"})
    assert secrets.remove_from(value) == {"***": "sent", "password": 1, "self": "***"}


@pytest.mark.parametrize("padding", ["", "x " * 2000])
@pytest.mark.parametrize("has_names", [True, False])
def test_run_and_stored_error_have_no_secret(padding, has_names):
    app = App("memory:")

    def welcome(password, body, padding):
        current_job().annotate(sent=body)
        if current_job().attempt == 1:
            raise ValueError(f"{'x' * 4090}{password}" if padding else body)
        return {"echo": body}

    with app.testing() as jobs:
        register = app.job(name="welcome", result=True, backoff=[0])
        if has_names:
            register(welcome)
        ref = app.enqueue("welcome", [SECRET, f"Use {SECRET} now", padding])
        if not has_names:
            register(welcome)
        jobs.run_for(1)
        completed, failed = app.runs()
        assert completed.args[:2] == ["***", "Use *** now"]
        assert (completed.result, completed.details) == ({"echo": "Use *** now"}, {"sent": "Use *** now"})
        assert SECRET[:4] not in repr((failed, ref.get().errors))
        assert ref.result() == {"echo": f"Use {SECRET} now"}


def test_shown_job_has_no_secret_in_a_field_that_is_stored_with_it():
    app = App("memory:")

    @app.job(max_attempts=1)
    def log_in(password):
        current_job().progress(1, 2, f"trying {password}")
        current_job().checkpoint({"last": password})
        raise ValueError

    with app.testing() as jobs:
        ref = log_in.enqueue(SECRET)
        jobs.run_pending()
        job = replace(ref.get(), errors=({"error": f"an earlier release stored {SECRET}"},), result=[SECRET])
    assert job.cursor == {"last": SECRET}
    assert SECRET not in repr(mask_job(job).as_dict())


def test_error_of_a_job_that_does_not_fit_its_handler_has_no_secret(caplog):
    require("pydantic")
    import pydantic

    class Login(pydantic.BaseModel):
        password: str

        @pydantic.field_validator("password")
        @classmethod
        def refuse(cls, value):
            raise ValueError(f"{value} is weak")

    app = App("memory:")

    @app.job
    def parked(login: Login): ...

    @app.job(validate=True)
    def dead(login: Login): ...

    with app.testing() as jobs:
        refs = [app.enqueue(name, [{"password": SECRET}]) for name in ("parked", "dead")]
        jobs.run_pending()
        assert all("*** is weak" in ref.get().errors[0]["error"] for ref in refs)
    assert SECRET not in caplog.text


def test_task_of_another_library_records_names_only_if_one_is_secret():
    assert names_for_masking(lambda user, count: None) == ""
    assert names_for_masking(lambda context, user, password, *args: None, skipped=1) == "user password _"


def test_durable_steps_are_shown_without_the_secret():
    require("starlette", "jinja2")
    from tests.support.dashboard import connect

    def refuse(password):
        raise ValueError(f"refused {password}")

    app = App("memory:")

    @app.job(durable=True, max_attempts=1)
    def log_in(password):
        current_job().step("greet", lambda: f"hello {password}")
        current_job().step("send", refuse, password)

    with app.testing() as jobs, connect(app) as client:
        ref = log_in.enqueue(SECRET)
        jobs.run_pending()
        page = client.html(f"/job?id={ref.id}")
    assert ("hello ***" in page, "refused ***" in page, SECRET in page) == (True, True, False)
