"""A file that may not be the next version of the last is refused with all its causes, until it is accepted."""

import os
import time

import pytest

from batchq import ConfigError, ImportRefused
from tests.features.feeds.prices import numbered


def test_acceptance_passes_only_that_content_once(prices):
    prices.night(numbered(40))
    with pytest.raises(ImportRefused, match="batchq feeds accept prices"):
        prices.send(numbered(20))
    prices.app.accept_feed("prices")
    with pytest.raises(ImportRefused):
        prices.send(numbered(20, price=2))
    assert sorted(prices.night(numbered(20))) == [f"-k{number}" for number in range(20, 40)]
    prices.night(numbered(40))
    with pytest.raises(ImportRefused):
        prices.send(numbered(20))


def test_one_refusal_has_every_cause(prices):
    @prices.app.job(name="load")
    def load(sku: str, price: int = 0): ...

    prices.night(numbered(40), "load")
    (path := prices.folder / "keys.csv").write_text("sku\nK0\nk1\n")
    with pytest.raises(ImportRefused, match=r"lacks columns.*price.*lacks 38 of the 40.*from 'k0' to 'K0'"):
        prices.send(path, "load")
    assert prices.run() == []


def test_column_that_the_handler_no_longer_takes_may_leave(prices):
    (path := prices.folder / "notes.csv").write_text("sku,price,note\na,1,x\n")
    prices.night(path, ignore_extra=True)
    assert prices.night("a,2", ignore_extra=True) == ["a"]


@pytest.mark.parametrize(("old_keys", "calls"), [("keep", ["A"]), ("remove", ["-a", "A"])])
def test_respelled_key_needs_a_choice(prices, old_keys, calls):
    prices.night("a,1|b,1")
    with pytest.raises(ImportRefused):
        prices.send("A,1|b,1")
    for wrong in (None, "delete"):
        with pytest.raises(ConfigError, match="keep"):
            prices.app.accept_feed("prices", old_keys=wrong)
    prices.app.accept_feed("prices", old_keys=old_keys)
    assert prices.night("A,1|b,1") == calls


def test_python_caller_is_told_how_to_accept_but_the_uploader_is_not(prices):
    prices.night("a,1|b,1")
    with pytest.raises(ImportRefused) as refused:
        prices.send("A,1|b,1")
    assert str(refused.value).endswith("from 'a' to 'A'. Nothing was enqueued.")
    assert refused.value.__notes__[0].endswith("(In Python: app.accept_feed(), old_keys=)")
    with pytest.raises(ConfigError, match='old_keys="keep"'):
        prices.app.accept_feed("prices")


@pytest.mark.parametrize(("name", "sign"), [("p.csv", "modification times"), ("p-2026-01-01.csv", "dates in their")])
def test_refusal_says_what_makes_a_file_older(prices, name, sign):
    prices.night(prices.write("a,1", "p-2026-01-02.csv"))
    os.utime(path := prices.write("a,2", name), (time.time() - 3600,) * 2)
    with pytest.raises(ImportRefused, match=sign):
        prices.send(path)


def test_refusal_does_not_quote_a_secret_key(prices):
    @prices.app.job(name="grant")
    def grant(token: str): ...

    (path := prices.folder / "tokens.csv").write_text("token\nhunter\n")
    prices.night(path, "grant", key="token", on_removed=None)
    path.write_text("token\nHUNTER\n")
    with pytest.raises(ImportRefused, match=r"from '\*\*\*' to '\*\*\*'"):
        prices.send(path, "grant", key="token", on_removed=None)


@pytest.mark.parametrize(
    ("last", "name", "hours_older", "is_refused"),
    [
        ("p-2026-01-06.csv", "p-2026-01-05.csv", -1, True),
        ("p-20260105.csv", "p-20260106.csv", 1, False),
        ("tuesday.csv", "monday.csv", 1, True),
        ("tuesday.csv", "monday.csv", 0.01, False),
        ("p-2062-01-06.csv", "p-2026-01-07.csv", -1, False),
    ],
)
def test_dates_in_names_or_else_times_tell_an_older_file(prices, last, name, hours_older, is_refused):
    paths = prices.write("a,1", last), prices.write("a,2", name)
    for path, age_s in zip(paths, (7200, 7200 + 3600 * hours_older), strict=True):
        os.utime(path, (time.time() - age_s,) * 2)
    prices.night(paths[0])
    if is_refused:
        with pytest.raises(ImportRefused, match="A later file"):
            prices.send(paths[1])
        prices.app.accept_feed("prices")
    assert prices.night(paths[1]) == ["a"]


def test_renamed_handler_needs_the_previous_file_first(prices):
    prices.night("a,1|b,1")
    with pytest.raises(ImportRefused, match="another handler or store"):
        prices.send("a,1", "save_many")
    prices.night("a,1|b,1", "save_many")
    assert prices.night("a,1", "save_many") == ["-b"]
