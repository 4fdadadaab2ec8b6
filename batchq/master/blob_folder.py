"""Checks the `blobs` folder for the master's status."""

import os
import shutil

from batchq.master.file_check import FileCheck

#: A check that takes longer counts as a failure.
TIMEOUT_S = 10.0
MIN_FREE_BYTES = 1 << 20


def _is_full(folder: str) -> bool:
    try:
        usage = shutil.disk_usage(folder)
    except OSError:
        return False
    # Some network file systems report no size.
    return usage.total > 0 and usage.free < MIN_FREE_BYTES


class BlobFolderCheck:
    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._problem = ""
        self._file_check = FileCheck("batchq-blobs", self._check)

    def problem(self) -> str:
        """Start a check, and return the result of the latest one. It is empty if the folder is usable."""
        if self._file_check.start() > TIMEOUT_S:
            return f"{self._folder} does not respond"
        return self._problem

    def _check(self) -> None:
        if not os.path.isdir(self._folder):
            self._problem = f"{self._folder} is missing"
        elif _is_full(self._folder):
            self._problem = f"the disk of {self._folder} is full"
        else:
            is_usable = os.access(self._folder, os.R_OK | os.W_OK | os.X_OK)
            self._problem = "" if is_usable else f"{self._folder} is not readable and writable"
