"""Sends a function, and the classes and functions of `__main__`, to workers that are not forks of the program.

Only these definitions use cloudpickle. Items and results remain ordinary pickles, which refer to a class by its name.
A class that came back by value would overwrite the caller's methods, and would be another class in a resumed run.

One file holds a series of pickles: the function, and then dicts of definitions. They share a memo, so each global value
is sent once. A second file lists the names whose pickles are complete.
"""

import functools
import marshal
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import cloudpickle

from batchq.errors import ConfigError
from batchq.features.parallel import memmaps
from batchq.features.parallel.pickles import writing_to

_PICKLES, _NAMES = "definitions", "defined-names"
_CACHED = type(functools.cache(abs))
#: The module of each global random generator, by the name of the generator's class.
_GENERATORS = {"Random": "random", "RandomState": "numpy.random"}


def _name_in_main(value: Any) -> str | None:
    """Return the global variable through which an ordinary pickle would find a class or a function of `__main__`."""
    if issubclass(type(value), (type, FunctionType, _CACHED)) and value.__module__ == "__main__":
        with suppress(AttributeError):
            if attrgetter(value.__qualname__)(sys.modules["__main__"]) is value:
                return str(value.__qualname__).partition(".")[0]
    return None


def _cached(function: Callable[..., Any], parameters: dict[str, Any]) -> object:
    return functools.lru_cache(**parameters)(function)


def _global_generator(module: str) -> object:
    return import_module(module).uniform.__self__


class Sender(cloudpickle.Pickler):  # type: ignore[misc]
    def __init__(self, folder: str) -> None:
        super().__init__(SimpleNamespace(write=functools.partial(_append, folder, _PICKLES)), 5)
        self._folder = folder
        self._seen: set[str] = set()
        self._sent: set[str] = set()

    def reducer_override(self, value: Any) -> Any:
        if (memmap := memmaps.reduce(value)) is not NotImplemented:
            return memmap
        if name := _name_in_main(value):
            self._seen.add(name)
        if type(value) is _CACHED and (value.__module__ == "__main__" or "<" in getattr(value, "__qualname__", "<")):
            return _cached, (value.__wrapped__, value.cache_parameters())
        # With a copy, `from random import random` would give every worker the same numbers.
        if (module := _GENERATORS.get(type(value).__name__, "")) in sys.modules and value is _global_generator(module):
            return _global_generator, (module,)
        # cloudpickle drops a function's file name, which tracebacks need, and the qualified name of a nested class.
        if type(value) is CodeType:
            return marshal.loads, (marshal.dumps(value),)
        reduced = super().reducer_override(value)
        if name and isinstance(value, type):
            reduced[2][0]["__qualname__"] = value.__qualname__
        return reduced

    def send_function(self, function: object) -> None:
        _append(self._folder, _NAMES, b"")
        self.dump(function)
        self._send_new_names()

    def item_pickler(self) -> type[pickle.Pickler]:
        """Return a class that makes ordinary pickles, and sends the definitions that they refer to."""
        sender = self

        class ItemPickler(pickle.Pickler):
            __slots__ = ()

            def reducer_override(self, value: object) -> Any:
                if callable(value) and (name := _name_in_main(value)) and name not in sender._seen:
                    sender._seen.add(name)
                    sender._send_new_names()
                return memmaps.reduce(value)

        return ItemPickler

    def _send_new_names(self) -> None:
        while names := self._seen - self._sent:
            self.dump({name: getattr(sys.modules["__main__"], name) for name in names})
            self._sent |= names
            _append(self._folder, _NAMES, "".join(f"{name}\n" for name in names).encode())


def _append(folder: str, name: str, data: bytes) -> None:
    with writing_to(folder), open(f"{folder}/{name}", "ab") as file:
        file.write(data)


class Receiver:
    """Replaces a worker's `__main__` with a module that loads the caller's definitions on demand."""

    def __init__(self, folder: str) -> None:
        self._names = Path(folder, _NAMES)
        self._reader = pickle.Unpickler(open(f"{folder}/{_PICKLES}", "rb"))  # noqa: SIM115 - stays open until exit
        self._error: BaseException | None = None
        main = sys.modules["__main__"] = ModuleType("__main__")
        self._definitions = vars(main)
        self.function: Callable[..., Any] = self._reader.load()
        self._definitions["__getattr__"] = self._find

    def _find(self, name: str) -> object:
        if f"{name}\n".encode() not in self._names.read_bytes().splitlines(keepends=True):
            raise AttributeError(f"With preload=False, __main__.{name} was not sent to the workers.")
        if self._error is not None:
            # The reader has stopped in the middle of a pickle.
            raise ConfigError(f"With preload=False, a worker could not load {name}: {self._error!r}")
        try:
            while name not in self._definitions:
                self._definitions.update(self._reader.load())
        except BaseException as error:
            self._error = error
            raise
        return self._definitions[name]
