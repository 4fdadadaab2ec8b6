"""The history masks and keeps the same values as release 0.7.0, apart from two added rules."""

import re
import subprocess
from types import ModuleType

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from batchq.core import excerpts, history, masking
from batchq.core.json import orjson
from batchq.core.record import call_fields, parse_row

from .deployment import ROOT, V0_7, has_commit

SCHEMES = "https://", "HTTP://", "redis://", "see http://", ""
PARTS = (
    *'/?#&=@:- \n"<\\é…',
    *("example.com", "user:hunter2@", "token=hunter2", "code=7", "page=2", "https://"),
    *("a1" * 10, "Z" * 19, "long-" * 30),
)
texts = st.builds(str.__add__, st.sampled_from(SCHEMES), st.lists(st.sampled_from(PARTS), max_size=12).map("".join))
keys = st.sampled_from(("headers", "query", "Authorization", "Idempotency-Key", "id", "…", "k" * 101))


def containers(items):
    # The repeated items reach the limits on size and length.
    repeated = st.builds(list.__mul__, st.lists(items, max_size=2), st.sampled_from((1, 8, 25, 51)))
    return st.one_of(
        repeated,
        repeated.map(lambda found: {str(n): item for n, item in enumerate(found)}),
        st.dictionaries(keys, items),
        st.fixed_dictionaries({"headers": st.dictionaries(keys, items), "query": texts}),
        items.map(lambda item: [[{"deep": [[item]]}]]),
    )


scalars = texts | st.sampled_from((None, True, 4711, 2**64 - 1, 0.5))
values = scalars | containers(scalars | containers(scalars))
options = st.fixed_dictionaries(
    {},
    optional={
        "metadata": st.sampled_from((7, {"user": 1}, {masking.HIDDEN_KEY: {"shown": {"url": "http://a:b@c"}}})),
        "policy": st.sampled_from((7, {"group": "acme"}, {"sequence": "s", "key": "k"})),
        "typed": st.sampled_from((7, [0], ["+args[0]"])),
    },
)


def released_module(name):
    if not has_commit(V0_7):
        pytest.skip(f"needs git and a history that contains commit {V0_7}")
    module = ModuleType(name)
    exec(subprocess.check_output(["git", "show", f"{V0_7}:batchq/core/{name}.py"], cwd=ROOT), vars(module))
    return module


def released_fields(row):
    fields = orjson.loads(row)
    fields.pop(history.PLAIN_FIELD, None)
    return fields


@pytest.fixture(scope="module", autouse=True)
def without_added_rules():
    """tests/core/test_masking.py covers the queries of other schemes, and `query` without `headers`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(masking, "_mask_other_query", lambda url: url[0])
        patch.setattr(masking, "_QUERY_STRING", re.compile("(?!)"))
        patch.setattr(masking, "_QUERY_IN_JSON", re.compile(b"(?!)"))
        yield


@pytest.fixture(scope="module")
def old_masking():
    return released_module("masking")


@pytest.fixture(scope="module")
def old_history(old_masking):
    module = released_module("history")
    old_excerpts = released_module("excerpts")
    # The release's version could keep the start of a password.
    old_excerpts.shorten_text = excerpts.shorten_text
    module.excerpt = old_excerpts.excerpt
    for name in ("mask", "mask_text", "hidden_fields"):
        setattr(module, name, getattr(old_masking, name))
    return module


@pytest.mark.gate
@given(urls=st.lists(texts, min_size=3))
@example(urls=[f"https://example.com/{'a' * length}/\ud800" for length in (19, 20)])
def test_texts_are_masked_as_in_the_release(old_masking, urls):
    text = " ".join(urls)
    assert masking.mask_text(text) == old_masking.mask_text(text)
    for url in urls:
        assert masking.mask_text(url) == old_masking.mask_text(url)
        assert masking.mask_response(text, url, {}) == old_masking.mask_response(text, url, {})


@pytest.mark.gate
@given(args=st.lists(values, max_size=3), kwargs=st.dictionaries(keys, values, max_size=3), options=options)
@example(args=[{"$batchq": "float", "value": "nan"}], kwargs={}, options={"typed": ["+args[0]"]})
@example(args=[], kwargs={"headers": {"Cookie": "hunter2"}, "query": "key=hunter2"}, options={})
def test_rows_are_recorded_as_in_the_release(old_history, args, kwargs, options):
    fields = {"t": 1, "job": "work", "args": args, "kwargs": kwargs, **options}
    rows = [orjson.dumps(fields), orjson.dumps(fields | {"padding": "x" * 2048})]
    assume(not history.is_dense(rows[0]))
    expected = old_history.stored_rows(rows, with_arguments=True)
    assert list(map(released_fields, history.stored_rows(rows, with_arguments=True))) == list(
        map(orjson.loads, expected)
    )
    assert released_fields(history.short_row(1, call_fields(parse_row(rows[1])))) == orjson.loads(expected[1])


@given(value=texts | st.fixed_dictionaries({"headers": st.dictionaries(keys, texts, max_size=3), "query": texts}))
@pytest.mark.gate
def test_dense_rows_are_kept_whole_and_masked_as_in_the_release(old_masking, value):
    args = [{f"field_number_{n}": n for n in range(60)}, value]
    row = orjson.dumps({"t": 1, "job": "work", "args": args, "metadata": {"private": 1}})
    assume(len(row) <= 2048)
    [stored] = history.stored_rows([row], with_arguments=True)
    assert orjson.loads(stored) == {"t": 1, "args": old_masking.mask(args)}
