"""Makes a worker's checks of a call's arguments in a tool, before the job is stored or the code is deployed."""

from collections.abc import Mapping, Sequence
from typing import Any

from batchq.core.formats.packs import FILE_KEY
from batchq.core.handlers.registry import Registry
from batchq.job import Job


def as_received(
    registry: Registry, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], job: Job | None = None
) -> tuple[list[Any], dict[str, Any]]:
    """Return JSON arguments as their handler would get them. This runs validators, which may raise anything.

    `job` is the stored job that has them, or that would get them. Raises TypeError or ValueError if they do not fit,
    and BlobError. They are returned unchanged if the app lacks the handler.
    """
    args, kwargs = [*args], {**kwargs}
    if name not in registry:
        return args, kwargs
    spec = registry.get(name)
    if (arity := spec.arity()) is not None:
        arity.check(args, kwargs)
    typed = () if job is None else job.typed
    is_imported = job is not None and FILE_KEY in job.metadata
    is_in_workflow = job is not None and job._reports_end
    spec.convert(args, kwargs, typed, is_imported=is_imported, is_in_workflow=is_in_workflow)
    # Middleware may replace a value that does not fit, such as an id, before the worker converts it.
    if spec.restores_in_call and not registry.may_change_arguments:
        spec.restore(args, kwargs, is_imported=is_imported)
    return args, kwargs


def check_new_call(registry: Registry, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise TypeError or ValueError if the JSON arguments of a new job do not fit its handler."""
    try:
        as_received(registry, name, args, kwargs)
    except TypeError, ValueError:
        raise
    except Exception:  # noqa: BLE001 - the validator may need what only a worker has
        return
