"""`batchq requeue --args/--kwargs` and `batchq enqueue` read what a person enters."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

from batchq import App, Dead
from batchq.cli.enqueue import read_arguments
from batchq.core.checks.entered import EnteredCall
from batchq.core.reporting.masked_jobs import mask_job
from batchq.job import Buried, pack_error

SECRET = "vK7pQ2wZ9x"
LINK = f"https://example.org/?token={SECRET}"


@dataclass
class Line:
    price: Decimal
    weight: float = 0.0


@pytest.fixture
def app():
    with App("memory:") as app:

        @app.job(name="log_in")
        def log_in(user, password, options=None, link=""):
            raise Dead("no such user")

        @app.job(name="bill")
        def bill(lines: list[Line], total: Decimal = Decimal(0)): ...

        with app.testing() as jobs:
            log_in.options(job_id="one").enqueue("ann", SECRET, options={"api_key": SECRET, "n": 1}, link=LINK)
            jobs.run_pending()
            yield app


def edited(app, args=None, kwargs=None):
    args, kwargs = EnteredCall(app.registry, "log_in", app.get("one")).read(*read_arguments(args, kwargs, 1000))
    app.requeue("one", args=args, kwargs=kwargs)
    job = app.get("one")
    assert SECRET not in repr(mask_job(job).as_dict())
    return job.args, job.kwargs


@pytest.mark.parametrize(
    ("args", "kwargs", "user", "number"),
    [
        (None, '{"user": "bob"}', "bob", 1),
        (None, "{}", "ann", 1),
        ('["bob", "***"]', None, "bob", 1),
        (None, '{"password": "***", "options": {"api_key": "***", "n": 2}}', "ann", 2),
        (None, '{"link": "https://example.org/?token=***"}', "ann", 1),
    ],
)
def test_edit_keeps_the_values_that_it_does_not_change(app, args, kwargs, user, number):
    assert edited(app, args, kwargs) == ([user, SECRET], {"options": {"api_key": SECRET, "n": number}, "link": LINK})


def test_both_flags_give_the_whole_call(app):
    assert edited(app, '["bob"]', '{"password": "***"}') == (["bob"], {"password": SECRET})


@pytest.mark.parametrize(
    ("args", "kwargs"),
    [
        ('["***", "ann"]', None),
        (None, '{"user": ["***"]}'),
        (None, '{"options": {"key": "***"}}'),
        (None, '{"link": "https://elsewhere.example/?token=***"}'),
        (None, '{"user": "https://example.org/?token=***"}'),
    ],
)
def test_mask_that_has_moved_is_refused(app, args, kwargs):
    with pytest.raises(ValueError, match="Type the real value"):
        edited(app, args, kwargs)


@pytest.mark.parametrize("value", ['"***"', '"redis://:***@cache"', '{"headers": {"Cookie": "a=***"}}'])
def test_new_job_cannot_have_a_mask(app, value):
    with pytest.raises(ValueError, match="Type the real value"):
        EnteredCall(app.registry, "log_in").read(*read_arguments(f"[{value}]", None, 1000))


def test_decimal_keeps_its_digits_and_an_unknown_key_is_refused(app):
    def read(text):
        return EnteredCall(app.registry, "bill").read(*read_arguments(text, None, 1000))[0]

    [line], total = read('[[{"price": 3.500, "weight": 1.50}], 0.12345678901234567890]')
    assert (str(Decimal(line["price"])), line["weight"], total) == ("3.500", 1.5, "0.12345678901234567890")
    with pytest.raises(ValueError, match=r"args\[0\]\[0\].wieght: its class has no such field"):
        read('[[{"price": 1, "wieght": 2}]]')


@pytest.mark.parametrize(("reason", "code"), [("bad_arguments", 0), ("buried", 2)])
def test_command_drops_a_keyword_only_if_a_worker_has_refused_the_job(run, scene, here, reason, code):
    (here / "mail.py").write_text("from batchq import App\napp = App()\n@app.job\ndef deliver(text, to): ...")
    scene.pending("one", address="ann")
    scene.store.register("default", "worker", 60_000)
    [claim] = scene.store.claim("default", "worker", 1, 0).claims
    scene.store.acknowledge("default", "worker", [Buried(claim, reason, pack_error("Error", "", attempt=1, at_ms=1))])
    run("requeue", "one", "--kwargs", '{"to": "bob"}', env={"BATCHQ_APP": "mail:app"}).ended(code, "address")
    assert scene.store.get("default", "one").kwargs == ({"address": "ann"} if code else {"to": "bob"})
