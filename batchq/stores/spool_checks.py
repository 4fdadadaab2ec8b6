"""Finds a spool that cannot keep jobs, before a job depends on it. Nothing here creates a file of the spool."""

import os
from collections.abc import Iterator
from pathlib import Path

from batchq.core.handlers.mistakes import Mistake
from batchq.core.settings.config import Settings
from batchq.errors import ConfigError, StoreError

#: The file systems of a container's writable layer.
CONTAINER_LAYERS = frozenset(("overlay", "aufs"))
#: File systems that do not outlive the machine or the container.
EPHEMERAL = CONTAINER_LAYERS | {"tmpfs", "ramfs", "rootfs", "devtmpfs"}

CONTAINER_REMEDY = (
    "mount a volume there in every container that uses it, or set BATCHQ_URL to a Redis server; to accept the loss "
    "of its jobs, set fallback_ephemeral = true"
)


def describe_container_spool(settings: Settings) -> str:
    """Return the problem if the store is a spool in a container's own layer, or else an empty string.

    A spool in the temporary folder is left out, because isolated pools, the demo and tests keep theirs there.
    """
    if not settings.store_url.startswith("spool:") or settings.fallback_ephemeral:
        return ""
    from batchq.spool.disk import fs

    root = fs.real_path(settings.own_spool)
    kind = fs.kind_of_fs(root)
    if kind not in CONTAINER_LAYERS or _is_temporary(root):
        return ""
    return (
        f"{root} is in a container's own layer ({kind}), so other containers cannot see its jobs, and they are lost "
        "with this container"
    )


def _is_temporary(root: str) -> bool:
    import tempfile

    try:
        return Path(root).is_relative_to(os.path.realpath(tempfile.gettempdir()))
    except FileNotFoundError:
        # No temporary folder can be written.
        return False


def spool_in_container(settings: Settings) -> Iterator[Mistake]:
    if problem := describe_container_spool(settings):
        yield Mistake("spool_in_container", None, f"The spool {problem}. To keep them, {CONTAINER_REMEDY}.")


def refuse_default_in_container(settings: Settings) -> None:
    """Raise ConfigError instead of creating a spool that nobody has chosen, and that is lost with its container."""
    if not settings.uses_default_store or os.path.exists(os.path.join(settings.own_spool, "FORMAT")):
        return
    if problem := describe_container_spool(settings):
        raise ConfigError(f"No store is configured, and the default spool {problem}. To keep them, {CONTAINER_REMEDY}.")


def refuse_second_spool(settings: Settings, app_file: str | None) -> None:
    """Raise ConfigError if jobs would go to a second spool, which no pool has served."""
    for mistake in second_spool(settings, app_file):
        from batchq.spool.disk.layout import Layout

        # Only a pool creates the reserve.
        if not os.path.isdir(Layout(settings.own_spool).reserve):
            raise ConfigError(mistake.why)


def second_spool(settings: Settings, app_file: str | None) -> Iterator[Mistake]:
    """Report a relative path that leads to one spool from the working directory, and to another from the app's."""
    path = settings.own_spool
    if app_file is None or not settings.store_url.startswith("spool:") or os.path.isabs(path):
        return
    if settings.sources.get("url" if settings.url else "spool", "").startswith("-"):
        # A flag is meant for the directory in which it is typed.
        return
    used = os.path.realpath(path)
    for folder in _app_folders(app_file):
        other = os.path.realpath(folder / path)
        if other != used and os.path.isdir(os.path.join(other, "inbox")):
            why = (
                f"The spool's path is relative to the working directory, so this process uses {used}, and not "
                f"{other}. A pool serves only one of them. Use an absolute path."
            )
            yield Mistake("second_spool", None, why)
            return


def _app_folders(app_file: str) -> Iterator[Path]:
    """Yield the folder of the app's module, and those above it up to the root of its project."""
    for folder in Path(app_file).absolute().parents:
        yield folder
        if folder.name != "src" and not os.path.exists(folder / "__init__.py"):
            return


def fault_of_location(path: str, *, ephemeral: bool) -> str:
    """Return why a path cannot hold the fallback spool, or an empty string if it can."""
    from batchq.spool.disk import fs

    existing = fs.real_path(path)
    while not os.path.exists(existing):
        existing = os.path.dirname(existing)
    kind = fs.kind_of_fs(existing)
    if kind in EPHEMERAL and not ephemeral:
        return (
            f"spool: {path} is on {kind}, which may be lost with this machine or container; set spool (BATCHQ_SPOOL) "
            "to a path on a disk or volume, or fallback_ephemeral = true"
        )
    if not os.access(existing, os.W_OK | os.X_OK):
        return f"spool: {existing} can't be written by this user; set BATCHQ_SPOOL, or change its owner"
    return ""


def fault_of_folder(path: str) -> str:
    """Return the error that spooling a job would raise for the folder's owner, mode or contents, or an empty string."""
    from batchq.spool.disk import fs

    root = fs.real_path(path)
    if not fs.is_there(root):
        return ""
    # Imported here because most producers have never created their spool.
    from batchq.spool.disk.layout import check_usable

    try:
        check_usable(root)
    except (ConfigError, StoreError) as error:
        return str(error)
    return ""


def fault_of_fallback(path: str, *, ephemeral: bool) -> str:
    """Return why the fallback spool would not take a job now, or an empty string."""
    return fault_of_location(path, ephemeral=ephemeral) or fault_of_folder(path)
