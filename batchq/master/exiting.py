"""The orderly exit of a forked child: it runs its own exit functions, never its parent's."""

import atexit
import contextlib
import os
import signal
import sys
import threading
import weakref
from typing import Any, NoReturn

from batchq import log
from batchq.integrations import exits, multiprocessing
from batchq.system import inherited_files

#: The time limits for all exit functions together, and for the flush that follows them.
FUNCTIONS_S, FLUSH_S = 3.0, 2.0


class ChildExit:
    """Create this right after the fork, before the child registers any exit function."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._code = 0
        self._finishing = threading.Lock()
        # Exit functions run newest first, so this one ends the process before the parent's are reached. Clearing the
        # list instead would finalize the objects that only it refers to.
        atexit.register(self._finish)
        # weakref.finalize, which removes temporary directories for example, keeps a list of its own.
        finalize: Any = weakref.finalize
        for inherited in list(finalize._registry):
            inherited.atexit = False
        finalize._registered_with_atexit = False
        exits.drop_inherited_records()

    def exit(self, code: int) -> NoReturn:
        """Run the exit functions, flush, and end the process."""
        self._code = code
        try:
            _flush_streams()
            if os.getpid() == self._pid:
                # The alarm ends a process whose timer thread is blocked, for example by C code that holds the GIL.
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                queues_s = multiprocessing.SEND_S + multiprocessing.WRITE_S
                signal.setitimer(signal.ITIMER_REAL, 2 * (FUNCTIONS_S + FLUSH_S) + queues_s)
                timer = threading.Timer(FUNCTIONS_S, self._finish, kwargs={"timed_out": True})
                timer.daemon = True
                timer.start()
                atexit._run_exitfuncs()
        finally:
            os._exit(code)

    def _finish(self, *, timed_out: bool = False) -> NoReturn:
        # Never released: the second caller waits here for the first to end the process.
        self._finishing.acquire()
        try:
            if timed_out:
                log.event("warning", "exit_timed_out", pid=self._pid, step="atexit")
            if not exits.flush(FLUSH_S):
                log.event("warning", "exit_timed_out", pid=self._pid, step="flush")
            inherited_files.finish_outputs()
            _flush_streams()
            # This comes last, because the other steps may log through such a queue.
            multiprocessing.flush()
        finally:
            os._exit(self._code)


def _flush_streams() -> None:
    inherited_files.flush()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
