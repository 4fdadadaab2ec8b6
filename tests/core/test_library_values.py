"""Subclasses of dict, and the objects of other libraries, as arguments and results."""

import re
from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest
from pydantic import BaseModel

from batchq.core.handlers.mistakes import warn_of_changed_value
from batchq.core.util.json import orjson
from batchq.core.values.arguments import ArgumentTypes
from batchq.features.steps import classes
from tests.support.dependencies import require
from tests.support.logs import reasons


class Person(BaseModel):
    born: date


@dataclass
class Request:
    form: dict


PERSON = Person(born=date(2000, 1, 31))


def types_for(annotation):
    def handler(value: annotation) -> annotation: ...

    return ArgumentTypes(handler, on_change=warn_of_changed_value)


def send(annotation, value):
    types = types_for(annotation)
    row = orjson.loads(b"{" + types.pack([value], {})[1:])
    types.convert(row["args"], {}, row.get("typed", ()), validate=False)
    return row["args"][0]


def follow(advice, value):
    return eval(re.search(r"send (value\.\w+\(.*?\))", str(advice))[1], {"value": value})


def send_as_advised(annotation, value):
    with pytest.raises(TypeError) as refusal:
        send(annotation, value)
    return send(annotation, follow(refusal.value, value))


@pytest.mark.parametrize("annotation", [Any, str])
def test_lazy_text_is_refused_with_its_remedy(annotation):
    require("django")
    from django.utils.functional import lazystr

    with pytest.raises(TypeError, match=r"send str\(value\) for lazy text"):
        send(annotation, lazystr("Your order"))


@pytest.fixture(params=["werkzeug", "django"])
def form(request):
    require(request.param)
    if request.param == "django":
        from django.utils.datastructures import MultiValueDict as Form
    else:
        from werkzeug.datastructures import ImmutableMultiDict as Form
    return Form({"status": ["failed"]})


@pytest.mark.parametrize("annotation", [Any, dict[str, str]])
def test_refused_form_arrives_as_advised(form, annotation):
    assert send_as_advised(annotation, form) == {"status": "failed"}


def test_form_is_refused_unless_its_lists_are_annotated(form):
    assert send(dict[str, list[str]], form) == {"status": ["failed"]}
    assert send_as_advised(dict, form) == {"status": "failed"}
    with pytest.raises(TypeError, match="would arrive in a list"):
        send(Request, Request(form))


def test_form_that_would_arrive_empty_is_refused():
    require("werkzeug")
    from werkzeug.datastructures import CombinedMultiDict, MultiDict

    assert send_as_advised(dict, CombinedMultiDict([MultiDict({"a": "1"})])) == {"a": "1"}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Counter, Counter("aba")),
        (Counter[int] | None, Counter({1: 2, 3: 0.5})),
        (list[Counter[str]], [Counter("a")]),
        (defaultdict[str, list[date]], defaultdict(list, a=[PERSON.born])),
        (defaultdict[str, Counter[str]], defaultdict(Counter, a=Counter("b"))),
        (defaultdict[str, Person], defaultdict(None, a=PERSON)),
        (OrderedDict[str, date], OrderedDict(a=PERSON.born)),
    ],
)
def test_standard_dicts_arrive_as_arguments_and_results(annotation, value, caplog):
    types = types_for(annotation)
    assert repr(send(annotation, value)) == repr(value)
    assert repr(types.unpack_result(types.pack_job_result(value))) == repr(value)
    assert types.unusable_annotations() == reasons(caplog, "wrong_type") == []


@pytest.mark.parametrize("annotation", [dict, OrderedDict[str, int]])
def test_ordered_dict_keeps_a_changed_order(annotation):
    value = OrderedDict(a=1, b=2)
    value.move_to_end("a")
    assert list(send(annotation, value)) == ["b", "a"]


def test_lost_default_factory_is_reported_unless_dict_is_annotated(caplog):
    value = defaultdict(lambda: 5, a=1)
    assert send(defaultdict[str, int], value) == send(dict, value) == {"a": 1}
    [why] = reasons(caplog, "wrong_type")
    assert "Annotate dict" in why


def test_model_without_an_annotation_arrives_as_advised():
    assert send_as_advised(Any, PERSON) == {"born": "2000-01-31"}


@pytest.mark.slow
def test_stripe_event_arrives_as_advised():
    require("stripe")
    from stripe import Event

    fields = {"id": "evt_1", "data": {"object": {"total": 1}}}
    assert send_as_advised(dict, Event.construct_from(fields, None)) == fields


def test_unsendable_value_is_named_by_its_row_and_column():
    rows = [{"paid": PERSON.born}, {"paid": range(3)}]
    with pytest.raises(TypeError, match=r"args\[0\]\[1\]\.paid: range .* send the values"):
        send(list[dict[str, date | list]], rows)
    rows[1]["paid"] = [0, 1, 2]
    assert send(list[dict[str, date | list]], rows) == rows


def test_step_without_an_annotation_does_not_drop_a_default_factory():
    with pytest.raises(TypeError, match="needs a return annotation"):
        classes.encode(defaultdict(int), lambda value: None)
