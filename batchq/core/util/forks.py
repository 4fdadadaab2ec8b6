"""Keeps locks, connections and threads from being shared across a fork.

uWSGI forks without running Python's hooks. State that a child must not use therefore belongs in a `PerProcess`, which
compares the pid on every use. Hooks are only for work that has to happen at the moment of the fork.
"""

import os
import threading
from collections.abc import Callable
from enum import IntEnum
from types import MethodType
from typing import NamedTuple
from weakref import finalize, ref

from batchq.host import IS_WINDOWS

Hook = Callable[[], object]


class PerProcess[T]:
    """A value that each process creates for itself on first use.

    Threads that race may each call `create`, but all get the same value. `discard` is called once in a child, with the
    value that it inherited.
    """

    def __init__(self, create: Callable[[], T], discard: Callable[[T], object] | None = None) -> None:
        self._create = create
        self._discard = discard
        # There is no lock, because a child could inherit it locked.
        self._by_pid: dict[int, T] = {}

    def get(self) -> T:
        pid = os.getpid()
        if pid not in self._by_pid:
            self._by_pid.setdefault(pid, self._create())
            for other in set(self._by_pid) - {pid}:
                inherited = self._by_pid.pop(other, None)
                if inherited is not None and self._discard is not None:
                    self._discard(inherited)
        return self._by_pid[pid]


class Stage(IntEnum):
    """The order of hooks before a fork, which is the order in which their locks nest. It is reversed afterwards."""

    WORKER = 1
    APP = 2
    FALLBACK = 3
    DATABASE = 4


class _Hooks(NamedTuple):
    before: Callable[[], Hook | None]
    in_parent: Callable[[], Hook | None]
    in_child: Callable[[], Hook | None]


_registered: dict[Stage, dict[object, _Hooks]] = {stage: {} for stage in Stage}
#: By forking thread, the hooks whose `before` has been called.
_entered: dict[int, list[_Hooks]] = {}


def on_fork(
    stage: Stage, *, before: Hook | None = None, in_parent: Hook | None = None, in_child: Hook | None = None
) -> None:
    """Register hooks for `os.fork`. Bound Python methods are held weakly, and removed with their object."""
    key, hooks = object(), _registered[stage]

    def reference(hook: Hook | None) -> Callable[[], Hook | None]:
        if not isinstance(hook, MethodType):
            return lambda: hook
        finalize(hook.__self__, hooks.pop, key, None).atexit = False
        # Not a WeakMethod, whose own callback fails if `finalize` has already freed it.
        owner, function = ref(hook.__self__), hook.__func__
        return lambda: None if (alive := owner()) is None else MethodType(function, alive)

    hooks[key] = _Hooks(reference(before), reference(in_parent), reference(in_child))


def _before() -> None:
    entered = _entered[threading.get_ident()] = []
    for stage in Stage:
        # Read late: a hook of an earlier stage may wait for a thread that registers more.
        for hooks in _registered[stage].copy().values():
            if hook := hooks.before():
                hook()
            entered.append(hooks)


def _after(*, child: bool) -> None:
    for hooks in reversed(_entered.pop(threading.get_ident(), [])):
        if hook := hooks.in_child() if child else hooks.in_parent():
            hook()


if not IS_WINDOWS:
    os.register_at_fork(
        before=_before, after_in_parent=lambda: _after(child=False), after_in_child=lambda: _after(child=True)
    )
