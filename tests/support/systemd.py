"""Runs systemd as PID 1 of new namespaces, isolated from the host.

Its units see the host's files read-only, except for one folder. They have an empty /run, five devices, no network
and no sysctl. The host's units are hidden, because they would empty /tmp and write to /var at boot.

This needs Linux, root, an installed systemd and a cgroup2 hierarchy. Every process ends with PID 1.
"""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil

from tests.support.servers import die_with_parent
from tests.support.waiting import until

_PROGRAMS = ("/usr/lib/systemd/systemd", "/lib/systemd/systemd")
_TOOLS = ("systemctl", "unshare", "nsenter", "setpriv", "mount", "umount", "awk")

#: $1 is the control group, $2 the boot script, $3 the folder and $4 systemd.
#: The group is entered before the namespaces are created, so that it becomes their root.
_ENTER = """
echo $$ > "$1/cgroup.procs"
exec unshare --pid --fork --kill-child --mount --cgroup --uts --ipc --net --mount-proc sh -euc "$2" sh "$3" "$4"
"""
#: $1 the folder, $2 systemd.
_BOOT = """
mount --make-rprivate /
mount --bind "$1" "$1"
umount -R /sys/fs/cgroup
for place in $(awk '{ print $5 }' /proc/self/mountinfo); do
  case $place in "$1" | /proc) ;; *) mount -o remount,bind,ro "$place" ;; esac
done
mount -t cgroup2 cgroup2 /sys/fs/cgroup
for path in /proc/sys /proc/sysrq-trigger; do
  if [ -e $path ]; then mount --bind $path $path; mount -o remount,bind,ro $path; fi
done
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/systemd/system /run/none /run/dev/shm /run/dev/pts
for node in null zero full random urandom; do
  : > /run/dev/$node
  mount --bind /dev/$node /run/dev/$node
done
ln -s /proc/self/fd /run/dev/fd
mount --rbind /run/dev /dev
mount -o remount,bind,ro /dev
for lib in /lib /usr/lib /usr/local/lib /etc; do
  for path in $lib/systemd/system $lib/systemd/system-generators; do
    if [ -d $path ]; then mount --bind /run/none $path; fi
  done
done
for path in / /tmp /var/tmp /var/log /etc /root /dev /proc/sys; do
  if [ -w $path ]; then echo "$path can be written to: no systemd is started" >&2; exit 1; fi
done
for name in empty sysinit basic shutdown; do
  printf '[Unit]\\nDefaultDependencies=no\\n' > /run/systemd/system/$name.target
done
exec env -i container=batchq-test PATH="$PATH" \
  setpriv --bounding-set -sys_boot,-sys_module,-sys_rawio,-sys_time,-syslog,-mknod \
  "$2" --system --unit=empty.target --log-target=null --show-status=no
"""


class Systemd:
    """A running systemd. `first` is its pid on the host."""

    def __init__(self, first: int) -> None:
        self._inside = ("nsenter", "-t", str(first), "-m", "-p", "-C", "-u", "-i", "-n")
        self.units = Path(f"/proc/{first}/root/run/systemd/system")

    def ctl(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run systemctl without checking its exit code."""
        command = [*self._inside, "systemctl", *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)

    def is_up(self) -> bool:
        return self.ctl("is-system-running").stdout.strip() == "running"


def why_not() -> str:
    """Return the reason why systemd cannot run here, or an empty string."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "not Linux, or not root"
    if not _program() or not all(map(shutil.which, _TOOLS)):
        return f"systemd, or one of {', '.join(_TOOLS)} is not there"
    return "" if _cgroups() else "no cgroup2 hierarchy that can be written to"


@contextlib.contextmanager
def systemd(folder: Path, name: str) -> Iterator[Systemd]:
    """Run systemd for the duration of the block. It may write to `folder`, and `name` must be unique."""
    group = (_cgroups() or Path()) / f"batchq-test-{name}"
    group.mkdir()
    command = ["sh", "-euc", _ENTER, "sh", str(group), _BOOT, str(folder), _program()]
    outer = subprocess.Popen(command, stdin=subprocess.DEVNULL, preexec_fn=die_with_parent)
    try:
        first = until(lambda: _systemd_pid(outer), "systemd is process 1")
        made = Systemd(first)
        until(made.is_up, "systemd is up")
        yield made
    finally:
        outer.kill()
        outer.wait()
        _remove(group)


def _systemd_pid(outer: subprocess.Popen[bytes]) -> int:
    """Return the pid of systemd, or 0 if it has not started yet."""
    assert outer.poll() is None, f"systemd can't be started: exit code {outer.returncode}"
    found = [child.pid for child in psutil.Process(outer.pid).children() if child.name() == "systemd"]
    return found[0] if found else 0


def _program() -> str:
    return next((path for path in _PROGRAMS if os.access(path, os.X_OK)), "")


def _cgroups() -> Path | None:
    """Return the root of a writable cgroup2 hierarchy, or None."""
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, place, kind, options, *_ = line.split()
        if kind == "cgroup2" and "rw" in options.split(","):
            return Path(place)
    return None


def _remove(group: Path) -> None:
    """Remove the control group once its last process has exited."""

    def is_removed() -> bool:
        for path, _, _ in os.walk(group, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(path)
        return not group.is_dir()

    until(is_removed, f"{group} is empty")
