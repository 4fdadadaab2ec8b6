"""Conversion of limiter keys to distinct names that every store accepts."""

from batchq.core.storage.gates import MAX_NAME, limiter_name


def test_short_name_is_unchanged() -> None:
    for name in ("deliver:example.org", "é" * MAX_NAME, ""):
        assert limiter_name(name) == name


def test_long_and_unprintable_keys_get_distinct_valid_names() -> None:
    long = "deliver:https://example.org/" + "x" * MAX_NAME
    keys = [long + "a", long + "b", "a\nb", "a\tb", "a?b", "a\ud800b", "a\udfffb"]
    names = [limiter_name(key) for key in keys]
    assert len(set(names)) == len(keys)
    for name in names:
        assert len(name.encode()) <= MAX_NAME
        assert name.isprintable()
        assert limiter_name(name) == name
