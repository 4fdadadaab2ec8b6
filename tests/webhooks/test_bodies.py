"""Values of frameworks in the arguments of a delivery."""

from collections import OrderedDict
from decimal import Decimal
from uuid import UUID

import pytest
from django.db.models import IntegerChoices, TextChoices
from django.utils.datastructures import MultiValueDict
from django.utils.functional import lazy, lazystr
from django.utils.safestring import mark_safe
from yarl import URL

from batchq import App
from batchq.webhooks import register
from tests.webhooks.deliveries import receiver as receiver

Status, Level = TextChoices("Status", "paid"), IntegerChoices("Level", "low")
KEY = UUID(int=7)


class Rows(list):
    pass


def test_subclasses_are_sent_as_their_plain_values(receiver):
    data = OrderedDict({"level": Level.low, Status.paid: Rows([Status.paid, mark_safe("<b>"), lazystr("Hi"), True])})
    data.move_to_end("level")
    app = App("memory:")
    deliver = register(app, private=True)
    with app.testing(inline=True, raises=True):
        deliver.enqueue(receiver.url, data, event_id=KEY)
        deliver.enqueue(receiver.url, body=mark_safe("<p>"))
        assert [run.details["event_id"] for run in app.runs(KEY)] == [str(KEY)]
    assert [request.body for request in receiver.got] == [b'{"paid":["paid","<b>","Hi",true],"level":1}', b"<p>"]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"body": OrderedDict(rows=Rows([Decimal(1)]))}, r"body.rows\[0\]: Decimal .* send str"),
        ({"body": {"form": MultiValueDict({"a": [1, 2]})}}, "body.form: MultiValueDict"),
        ({"body": {"rows": lazy(list, list)()}}, "body.rows: "),
        ({"headers": {"tenant": KEY}}, "headers.tenant: UUID .* send str"),
        ({"event_id": Decimal(1)}, "event_id: Decimal"),
        ({"url": URL("http://127.0.0.1/")}, r"found URL.* str\(url\)"),
    ],
)
def test_refusal_names_the_key_and_the_type(given, message):
    with pytest.raises(TypeError, match=message) as raised:
        register(App("memory:")).enqueue(**{"url": "http://127.0.0.1/", "body": {}} | given)
    assert "annotat" not in str(raised.value).lower()


def test_cyclic_body_is_refused():
    body = Rows()
    body += [body, body]
    with pytest.raises(ValueError, match="cyclic"):
        register(App("memory:")).enqueue("http://127.0.0.1/", body)
