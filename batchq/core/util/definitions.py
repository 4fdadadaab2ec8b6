"""Where a function was defined: in a module that a pool can import, or in a script or an interactive session."""

import inspect
import sys
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

Function = Callable[..., Any]

_CELL = "_batchq_cell"


def _code(function: Function) -> CodeType | None:
    return getattr(inspect.unwrap(function), "__code__", None)


def place(function: Function) -> str:
    """Return the file and line of a function, for messages."""
    code = _code(function)
    return f"{code.co_filename}:{code.co_firstlineno}" if code else repr(function)[:100]


def is_importable(function: Function) -> bool:
    """Whether another program can have the same function."""
    return getattr(function, "__module__", None) != "__main__"


def is_interactive(function: Function) -> bool:
    """Whether a function was defined in a notebook or at a prompt."""
    if is_importable(function) or (code := _code(function)) is None:
        return False
    return code.co_filename != getattr(inspect.unwrap(function), "__globals__", {}).get("__file__")


def note_caller(function: Function, caller: FrameType) -> None:
    """Let a notebook cell that runs again replace a function that batchq has built for it."""
    if caller.f_globals.get("__name__") == "__main__" and caller.f_code.co_filename != caller.f_globals.get("__file__"):
        vars(function)[_CELL] = caller.f_code


def redefines(new: Function, old: Function) -> bool:
    """Whether `new` comes from running the interactive definition of `old` again, possibly after an edit."""
    if (cell := getattr(new, _CELL, None)) is not None:
        return getattr(old, _CELL, cell) is not cell
    return (
        is_interactive(new)
        and not is_importable(old)
        and getattr(new, "__qualname__", None) == getattr(old, "__qualname__", "")
        # Two closures from one factory share their code.
        and _code(new) is not _code(old)
    )


def redefines_class(new: type, old: type) -> bool:
    """Like `redefines`, for two classes."""
    methods = [value for value in vars(new).values() if inspect.isfunction(value)]
    is_same_name = (new.__module__, new.__qualname__) == (old.__module__, old.__qualname__)
    return new is not old and is_same_name and any(map(is_interactive, methods))


#: The packages from which public classes have moved.
_MOVED = ("batchq.core.", "batchq.features.imports.feed.")


def public_class(module: str, name: str) -> Any:
    """Return one of batchq's public classes, or None. Stored data may name a module from which it has since moved."""
    return getattr(sys.modules["batchq"], name, None) if module.startswith(_MOVED) else None
