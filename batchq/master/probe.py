"""Call a function in a short-lived child, so that the master gets its result without its imports."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import traceback
from collections.abc import Callable
from types import FunctionType
from typing import IO, Any, NoReturn, TypeVar, cast

from batchq.errors import AppError, ConfigError
from batchq.master.children import death_of, signal_one
from batchq.system.exiting import ChildExit
from batchq.system.files import unnamed_file
from batchq.system.parent import die_with_parent

T = TypeVar("T")


def call_in_child(function: Callable[[], T]) -> T:
    """Return the function's result. Raises its ConfigError, or AppError for any other failure."""
    sys.stdout.flush()
    sys.stderr.flush()
    parent = os.getpid()
    # If SIGCHLD was inherited as ignored, there would be no exit status to wait for.
    if signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with open(unnamed_file("probe"), "w+b") as file:
        pid = os.fork()
        if pid == 0:
            _answer(function, file, parent)
        try:
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        except KeyboardInterrupt:
            signal_one(pid, signal.SIGKILL)
            raise
        file.seek(0)
        try:
            result = pickle.load(file)
        except (EOFError, pickle.UnpicklingError):
            raise AppError(f"Could not import the app: {death_of(code).text.replace('worker', 'process')}") from None
    if isinstance(result, Exception):
        raise result
    return cast(T, result)


def _answer(function: Callable[[], object], file: IO[bytes], parent: int) -> NoReturn:
    ending = ChildExit()
    try:
        # During a reload, this descriptor would deliver the child's signals to the master.
        signal.set_wakeup_fd(-1)
        die_with_parent(parent)
        try:
            _PlainPickler(file).dump(function())
        except Exception as error:  # noqa: BLE001 - raised again in the parent
            failure = (ConfigError if isinstance(error, ConfigError) else AppError)(str(error))
            failure.add_note(traceback.format_exc())
            file.seek(0)
            pickle.dump(failure, file)
        file.flush()
    finally:
        ending.exit(0)


class _PlainPickler(pickle.Pickler):
    """Writes nothing that would make the reader import the app."""

    def reducer_override(self, value: Any) -> Any:
        is_global = isinstance(value, type | FunctionType)
        package = (value if is_global else type(value)).__module__.partition(".")[0]
        if package == "batchq" or package in sys.stdlib_module_names:
            return NotImplemented
        # Names and numbers may be members of the app's enums.
        if isinstance(value, str):
            return str, (str.__str__(value),)
        for number in (int, float):
            if isinstance(value, number):
                return number, (number(value),)
        raise AppError(f"Cannot send {value!r:.100} to the master with --no-preload. Use a built-in type.")
