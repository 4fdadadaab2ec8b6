"""Thread counts for BLAS and OpenMP, and NumPy's global random generator."""

from __future__ import annotations

import contextlib
import os
import sys
from importlib import import_module

from batchq.core.cpus import cpus

# OpenBLAS, MKL and BLIS fall back to the OpenMP variable, so their own variables still take precedence.
_OPENMP, _ACCELERATE = "OMP_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"
_BLAS = ("OPENBLAS_NUM_THREADS", "GOTO_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS")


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


def _share(processes: int) -> str:
    return str(max(1, cpus() // processes))


def reseed() -> None:
    if random := sys.modules.get("numpy.random"):
        random.seed()
