"""Runs a process as PID 1 of a new namespace."""

import shutil
import subprocess

NAMESPACE = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc")


def can_be_pid_one() -> bool:
    """Whether this host lets a user make a PID namespace."""
    if shutil.which("unshare") is None:
        return False
    return subprocess.run([*NAMESPACE, "true"], capture_output=True).returncode == 0
