"""Let the members of one group drop files into the inbox.

They can traverse the spool without listing it, and create files in tmp/ and new/. Those folders are setgid, so the
drain can recognize the group's files, and sticky, so members cannot remove or replace each other's files.
"""

import grp

from batchq.errors import ConfigError
from batchq.spool.disk import fs
from batchq.spool.disk.layout import Layout

_PRIVATE = 0o700
#: Not a group id: it tells `chown` to keep the current group.
_NO_GROUP = 2**32 - 1


def _modes(layout: Layout) -> dict[str, int]:
    """Return the modes of the shared folders, innermost first."""
    return {layout.tmp: 0o3770, layout.new: 0o3770, layout.at("inbox"): 0o710, layout.root: 0o710}


def open_modes(layout: Layout) -> dict[str, int]:
    """Return the folders that are meant to be open to a group and their modes, if the spool is shared."""
    try:
        is_shared = fs.owners_of(layout.new).group is not None
    except FileNotFoundError:
        # The spool is still being created.
        is_shared = False
    return _modes(layout) if is_shared else {}


def share(layout: Layout, group: str) -> None:
    """Let the members of a group drop files. Raises ConfigError for an unknown group or a missing permission."""
    try:
        is_number = group.isdecimal() and int(group) < _NO_GROUP
        number = int(group) if is_number else grp.getgrnam(group).gr_gid
    except KeyError:
        raise ConfigError(f"group: {group!r:.100} is not a group on this host; see `getent group`") from None
    try:
        # The root comes last, so that members cannot enter before the inner folders are ready.
        for path, mode in _modes(layout).items():
            fs.give_to_group(path, number, mode)
    except PermissionError as error:
        raise ConfigError(
            f"group: {layout.root} can't be assigned to {group} ({error.strerror}); run as root, or as the spool's "
            "owner if it belongs to that group"
        ) from error


def unshare(layout: Layout) -> None:
    """Make the spool private again. Files that others have already dropped stay in the inbox."""
    for path in reversed(_modes(layout)):
        fs.set_mode(path, _PRIVATE)
