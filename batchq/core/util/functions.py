"""Checks on the functions that an application passes to batchq, so that none is called without running its body."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from batchq.errors import ConfigError


def _any_layer(function: object, test: Callable[[object], bool]) -> bool:
    """Look through partials and callable objects, but not decorators, which may run what they wrap."""
    while isinstance(function, partial) and not test(function):
        function = function.func
    return test(function) or (callable(function) and test(type(function).__call__))


def is_async(function: Callable[..., Any]) -> bool:
    return _any_layer(function, inspect.iscoroutinefunction)


def is_generator(function: Callable[..., Any]) -> bool:
    return _any_layer(function, inspect.isgeneratorfunction) or _any_layer(function, inspect.isasyncgenfunction)


def check_function(function: Any, name: str) -> None:
    """Raise ConfigError unless this is a plain or an async function."""
    if not callable(function):
        raise ConfigError(f"{name}: expected a function, found {function!r:.100}")
    if is_generator(function):
        raise ConfigError(f"{name} is a generator, so its body would never run. Use return instead of yield.")


def check_sync(function: Any, name: str) -> None:
    """Raise ConfigError unless this is a plain function."""
    check_function(function, name)
    if is_async(function):
        raise ConfigError(f"{name} must not be async, because it cannot be awaited. Use a synchronous function.")


def sync_result[T](result: T, name: str) -> T:
    """Return the result of a function that passed `check_sync`. Raises ConfigError if it hid an async one."""
    if result is not None and inspect.iscoroutine(result):
        result.close()
        raise ConfigError(f"{name} returned a coroutine, which cannot be awaited. Use a synchronous function.")
    return result


async def awaited(result: object) -> Any:
    """Await a function's result, if it is awaitable."""
    return await result if inspect.isawaitable(result) else result
