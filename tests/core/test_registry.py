"""Handler registration with `@app.job`, and lookups in the registry."""

import functools
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest

from batchq.app import App
from batchq.backoff import Called, Curve, exponential
from batchq.core.handlers.registry import Registry
from batchq.core.values.arity import Arity
from batchq.errors import ConfigError, UnknownHandler


@pytest.fixture
def app() -> App:
    return App("memory:")


def test_handler_spec_contains_the_decorator_options(app: App) -> None:

    @app.job(
        queue="webhooks",
        max_attempts=8,
        backoff=exponential(1.0, cap=300, jitter=0.2),
        timeout=timedelta(seconds=30),
        result=60,
        batch_claim=False,
    )
    def deliver(url: str) -> int:
        return len(url)

    spec = app.registry.get("deliver")
    assert (spec.name, spec.queue, spec.max_attempts, spec.timeout_ms, spec.keep_ms) == (
        "deliver",
        "webhooks",
        8,
        30_000,
        60_000,
    )
    assert spec.backoff == exponential(1.0, cap=300, jitter=0.2)
    assert not spec.batch_claim
    assert not spec.is_async
    assert deliver("abc") == spec.function("abc") == 3


def test_decorator_without_parentheses_uses_the_defaults(app: App) -> None:

    @app.job
    async def ping() -> str:
        """Return pong."""
        return "pong"

    spec = ping.spec
    assert (
        spec.name,
        spec.queue,
        spec.max_attempts,
        spec.backoff,
        spec.timeout_ms,
        spec.keep_ms,
        spec.batch_claim,
    ) == (
        "ping",
        "default",
        None,
        None,
        None,
        0,
        True,
    )
    assert spec.is_async
    assert ping.__doc__ == "Return pong."
    assert ping.__name__ == "ping"


def test_backoff_may_be_a_list_or_a_function(app: App) -> None:
    listed = app.job(name="listed", backoff=[1, 5, 30])(print)
    called = app.job(name="called", backoff=lambda attempt, error: attempt * 2)(print)
    assert isinstance(listed.spec.backoff, Curve)
    assert isinstance(called.spec.backoff, Called)


def test_duplicate_handler_name_is_refused_with_both_locations(app: App) -> None:

    def build() -> Any:
        def mail() -> None: ...

        return mail

    app.job(build())
    with pytest.raises(ConfigError) as caught:
        app.job(build())
    message = str(caught.value)
    assert message.count(f"{__file__}:{build().__code__.co_firstlineno}") == 2
    assert "'mail'" in message


def a_function() -> None: ...


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"queue": 3}, "queue: 3"),
        ({"queue": "a b"}, "queue: 'a b'"),
        ({"max_attempts": 0}, "max_attempts: expected a whole number from 1"),
        ({"max_attempts": True}, "max_attempts"),
        ({"max_attempts": 2.0}, "max_attempts"),
        ({"timeout": -1}, "timeout: expected more than 0 seconds"),
        ({"timeout": 0}, "timeout"),
        ({"timeout": "30"}, """timeout: expected seconds, a timedelta or text such as "30s", found '30'"""),
        ({"timeout": float("nan")}, "timeout"),
        ({"timeout": float("inf")}, "timeout"),
        ({"timeout": True}, "timeout"),
        ({"result": -1}, "result"),
        ({"result": "yes"}, "result"),
        ({"backoff": []}, "backoff"),
        ({"backoff": "fast"}, "backoff"),
        ({"backoff": [1, -1]}, "backoff"),
        ({"name": "a b"}, "name: 'a b'"),
        ({"name": ""}, "name: ''"),
        ({"name": 3}, "name: 3"),
        ({"name": "x\ny"}, "name"),
        ({"batch_claim": 1}, "batch_claim: expected True or False, found 1"),
    ],
)
def test_invalid_decorator_options_are_refused(app: App, arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        app.job(**arguments)(a_function)
    assert message in str(caught.value)
    assert len(app.registry) == 0


def test_generators_classes_and_unnamed_callables_are_refused(app: App) -> None:

    def loop() -> Iterator[int]:
        yield 1

    for wrong in (loop, lambda: 1, dict, 3, functools.partial(a_function)):
        with pytest.raises(ConfigError):
            app.job(wrong)  # type: ignore[call-overload]
    assert len(app.registry) == 0
    assert app.job(name="part")(functools.partial(a_function)).spec.name == "part"


def test_registry_lists_names_and_queues_and_refuses_unknown_names(app: App) -> None:
    app.job(name="b", queue="mail")(a_function)
    app.job(name="a", queue="critical")(a_function)
    assert app.registry.names() == ("a", "b")
    assert app.registry.queues() == ("critical", "default", "mail")
    assert "a" in app.registry
    with pytest.raises(UnknownHandler) as caught:
        app.registry.get("c")
    assert "'c'" in str(caught.value)
    assert "a, b" in str(caught.value)
    assert Registry().queues() == ("default",)


def test_result_true_follows_a_later_change_of_result_keep(app: App) -> None:
    app.job(name="setting", result=True)(a_function)
    app.job(name="own", result=7)(a_function)
    assert app.settings.keep_ms(app.registry.get("setting").keep_ms) == 3_600_000
    app.configure({"result_keep": "5m"})
    assert app.settings.keep_ms(app.registry.get("setting").keep_ms) == 300_000
    assert app.registry.get("own").keep_ms == 7_000


def _plain(a: int, b: int = 2, *, c: int, d: int = 4) -> None: ...
def _variadic(a: int, /, *rest: int, key: int = 1, **others: int) -> None: ...
def _no_arguments() -> None: ...
def _positional_only(a: int, b: int, /) -> None: ...


@pytest.mark.parametrize("function", [_plain, _variadic, _no_arguments, _positional_only])
def test_arity_check_agrees_with_a_real_call(function: Any) -> None:
    arity = Arity(function, function.__name__)
    names = ["a", "b", "c", "d", "key", "zz"]
    for count in range(4):
        for mask in range(2 ** len(names)):
            kwargs = {name: 0 for bit, name in enumerate(names) if mask >> bit & 1}
            assert _accepts(arity.check, (0,) * count, kwargs) == _accepts(
                lambda args, kwargs: function(*args, **kwargs), (0,) * count, kwargs
            ), (count, kwargs)


def _accepts(call: Any, args: tuple[int, ...], kwargs: dict[str, int]) -> bool:
    try:
        call(args, kwargs)
    except TypeError as error:
        if "()" not in str(error):
            raise
        return False
    return True
