"""What counts as the same call and the same value: spellings, enum members and subclasses."""

from collections import Counter, OrderedDict, defaultdict
from enum import Enum, IntEnum
from functools import wraps

import pytest

from batchq import App
from tests.support.dependencies import require


@pytest.fixture
def app():
    with App("memory:") as app:
        yield app


@pytest.mark.parametrize("options", [{"unique": True}, {"debounce": 60}])
def test_every_spelling_of_a_call_has_one_key(app, options):
    @app.job(**options)
    def sync(user_id: int, full: bool = False, depth: int = 0, *, source="web"): ...

    def key(*args, **kwargs):
        return sync.enqueue(*args, **kwargs).get().unique

    plain = {key(7), key(user_id=7), key(7, False), key(7, full=False, depth=0), key(source="web", user_id=7)}
    deep = {key(7, False, 1), key(7, depth=1), key(depth=1, user_id=7)}
    others = {key(8), key(7, True), key(7, 0), key(7, source="api")}
    assert (len(plain), len(deep), len(plain | deep | others)) == (1, 1, 6)


def test_keywords_of_a_decorated_handler_count_as_positions(app):
    def with_session(function):
        return wraps(function)(lambda *args, **kwargs: function("session", *args, **kwargs))

    def traced(function):
        return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))

    @app.job(unique=True)
    @traced
    def sync(user_id): ...

    @app.job(unique=True)
    @with_session
    def page(session, limit=10, offset=0): ...

    assert sync.enqueue(7).get().unique == sync.enqueue(user_id=7).get().unique
    assert page.enqueue(5).get().unique != page.enqueue(5, 10).get().unique


def test_default_that_is_an_enum_member_has_the_key_of_the_call_without_it(app):
    mode = Enum("Mode", {"FAST": "fast", "FULL": "full"})

    @app.job(unique=True)
    def sync(how: mode = mode.FAST): ...

    assert [sync.enqueue(*args).created for args in ((), (mode.FAST,), (mode.FULL,))] == [True, False, True]


def test_enums_with_one_name_do_not_park_their_job(app):
    order, payment, got = IntEnum("Status", "OPEN"), IntEnum("Status", "PAID"), []

    @app.job
    def notify(state: order, states: tuple[order, payment], state_of_payment: payment):
        got.append([one.name for one in (state, *states, state_of_payment)])

    with app.testing() as jobs:
        notify.enqueue(state=order.OPEN, states=(order.OPEN, payment.PAID), state_of_payment=payment.PAID)
        jobs.run_pending()
    assert got == [["OPEN", "OPEN", "PAID", "PAID"]]


def deploy(plan, got):
    app = App("memory:")

    @app.job(name="bill")
    def bill(one: plan, more: list[plan]):
        got.append([member.name for member in (one, *more)])

    return app, bill


@pytest.mark.parametrize("base", [Enum, IntEnum])
@pytest.mark.parametrize(
    ("later", "got"),
    [
        ("FREE PRO TEAM", [["FREE", "PRO"]]),
        ([("FREE", 1), ("PAID", 2), ("PRO", 2)], [["FREE", "PAID"]]),
        ("FREE BASIC PRO", []),
        ("FREE TEAM", []),
    ],
    ids=["appended", "renamed with an alias", "inserted", "replaced"],
)
def test_waiting_job_never_gets_another_member(base, later, got):
    first, seen = base("Plan", "FREE PRO"), []
    _, bill = deploy(first, seen)
    job = bill.build_deferred((first.FREE, [first.PRO]), {}).jobs[0]
    app, _ = deploy(base("Plan", later), seen)
    with app.testing() as jobs:
        app.store.enqueue("default", [job])
        jobs.run_pending()
        assert seen == got
        assert got or "was sent as Plan.PRO" in app.get(job.id).errors[0]["error"]


class Text(str):
    __slots__ = ()


class Data(dict):
    pass


class Rows(list):
    pass


@pytest.mark.parametrize("annotation", [None, dict])
def test_subclasses_arrive_as_their_base(app, annotation):
    got = []

    def send(value):
        got.append(value)

    if annotation:
        send.__annotations__ = {"value": annotation}
    moved = OrderedDict(b=1, a=2)
    moved.move_to_end("b")
    with app.testing(inline=True):
        app.job(send).enqueue(Data(html=Text("<p>"), rows=Rows([moved])))
    assert repr(got) == "[{'html': '<p>', 'rows': [{'a': 2, 'b': 1}]}]"


def test_rendered_template_arrives_as_text_and_a_form_is_refused(app):
    require("django")
    from django.utils.datastructures import MultiValueDict
    from django.utils.safestring import SafeString

    @app.job
    def mail(html: str, data=None): ...

    assert mail.enqueue(SafeString("<p>"), SafeString("text")).get().args == ["<p>", "text"]
    for refused in (MultiValueDict({"a": [1, 2]}), defaultdict(list), Counter("a")):
        with pytest.raises(TypeError, match=r"args\[1\]"):
            mail.enqueue("", refused)
