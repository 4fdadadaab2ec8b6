"""Thread counts for BLAS and OpenMP, OpenMP across a fork, and NumPy's global random generator."""

import contextlib
import os
import re
import signal
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from batchq.core.util.cpus import cpus

# OpenBLAS, MKL and BLIS fall back to the OpenMP variable, so their own variables still take precedence.
_OPENMP, _ACCELERATE = "OMP_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"
_BLAS = ("OPENBLAS_NUM_THREADS", "GOTO_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS")
_PAUSE_SOFT = 1

#: How many forks lie between this process and the one that started numba's OpenMP layer.
_forks_since_numba = 0


class ThreadLimit:
    """Divides the CPUs among the workers. Create it before importing the app: libraries read the limit as they load."""

    def __init__(self, processes: int) -> None:
        self._threads = _share(processes)
        unset = [name for name in (_OPENMP, _ACCELERATE) if not os.environ.get(name)]
        self._variables = unset if _OPENMP in unset else []
        os.environ.update(dict.fromkeys(self._variables, self._threads))

    def correct(self, processes: int) -> None:
        """Apply the final number of workers, which the app's code may have changed."""
        threads = _share(processes)
        ours = [name for name in self._variables if os.environ.get(name) == self._threads]
        if threads == self._threads or _OPENMP not in ours:
            return
        os.environ.update(dict.fromkeys(ours, threads))
        self._threads = threads
        self.apply_to_loaded()

    def apply_to_loaded(self) -> None:
        """Limit the libraries that have already been loaded, if threadpoolctl is installed."""
        if self._variables:
            with contextlib.suppress(ImportError):
                only = "openmp" if any(map(os.environ.get, _BLAS)) else None
                import_module("threadpoolctl").threadpool_limits(int(self._threads), only)


def release_openmp_threads() -> None:
    """Call before a fork. GNU OpenMP would wait for ever in the child for the threads that it has started here."""
    for library in _gnu_openmp():
        if hasattr(library, "omp_pause_resource_all"):
            library.omp_pause_resource_all(_PAUSE_SOFT)


def avoid_inherited_openmp_threads() -> None:
    """Call in the child. Before GCC 9, GNU OpenMP cannot release its threads, and would wait for them.

    It reuses threads only for an outermost parallel region, so the child enters one alone and stays in it. Never give
    a region fewer threads than it requests: scikit-learn would then merge buffers that no thread has filled.
    """
    for library in _gnu_openmp():
        if not hasattr(library, "omp_pause_resource_all"):
            library.GOMP_parallel_start(None, None, 1)
            # Starting threads for each region is slow, so this is the default.
            library.omp_set_num_threads(1)


def numba_uses_gnu_openmp() -> bool:
    # numba raises ValueError until it has chosen a layer.
    with contextlib.suppress(KeyError, AttributeError, ValueError):
        return sys.platform == "linux" and bool(sys.modules["numba"].threading_layer() == "omp")
    return False


def count_fork() -> None:
    """Call in the child."""
    global _forks_since_numba
    if numba_uses_gnu_openmp():
        _forks_since_numba += 1


def let_numba_abort() -> None:
    """Let SIGTERM end a child that was forked after numba started.

    In a direct child, numba raises SIGTERM instead of computing, and returns garbage if the process survives.
    """
    if _forks_since_numba == 1:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _gnu_openmp() -> Iterator[Any]:
    """Yield the loaded copies of GNU OpenMP. Many wheels bring their own. Finds none outside Linux."""
    with contextlib.suppress(FileNotFoundError), open("/proc/self/maps", "rb") as maps:
        for path in set(re.findall(rb"/.*/libgomp[^/\n]*$", maps.read(), re.MULTILINE)):
            import ctypes

            with contextlib.suppress(OSError):
                yield ctypes.CDLL(os.fsdecode(path), os.RTLD_NOLOAD)


def _share(processes: int) -> str:
    return str(max(1, cpus() // processes))


def reseed() -> None:
    if random := sys.modules.get("numpy.random"):
        random.seed()
