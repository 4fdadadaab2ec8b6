"""What identifies an import across runs. A change here stops the imports of earlier releases from resuming."""

import os
import re
from collections.abc import Iterable
from dataclasses import fields

from batchq.core.handlers.policy import Policy
from batchq.core.handlers.registry import HandlerSpec
from batchq.core.settings.config import Settings, masked
from batchq.core.util.json import orjson
from batchq.core.util.text import utf8
from batchq.core.values.arity import signature_of
from batchq.features.imports.convert.build import JobTerms
from batchq.features.imports.convert.parameters import Parameters
from batchq.features.imports.readers.source import InputSource
from batchq.features.imports.request import Options
from batchq.features.imports.stored.directory import Directory
from batchq.features.imports.stored.state import ImportState, StateFile, default_folder

#: The fields of a policy that 0.2.0 recorded. Newer ones are recorded only if they are set, so that its imports resume.
_ALWAYS_RECORDED = ("unique", "until_start", "debounce_ms", "max_wait_ms", "ttl_ms", "deadline_ms")


def _policy_facts(policy: Policy) -> dict[str, object]:
    values = {field.name: getattr(policy, field.name) for field in fields(policy)}
    return {
        name: "function" if callable(value) else value
        for name, value in values.items()
        if value or name in _ALWAYS_RECORDED
    }


def job_facts(options: Options, terms: JobTerms, handler: HandlerSpec | None) -> dict[str, object]:
    """Return the options that affect the jobs, as the state file records them."""
    facts: dict[str, object] = {
        "v": 1,
        "job": terms.job,
        "queue": terms.queue,
        "id": terms.id_column,
        # A handler's own priority may change between the runs of an import.
        "priority": options.priority or 0,
        "in": terms.delay_ms,
        "max_attempts": terms.max_attempts,
        "envelope": options.envelope,
        "new_ids": options.new_ids,
        "handler": "" if handler is None else str(signature_of(handler.function)),
    }
    if terms.handlers is not None:
        facts["handler"] = "per line"
    if (policy := terms.options.policy) is not None:
        # A policy changes the size of each job, and with it the chunk boundaries.
        facts["policy"] = _policy_facts(policy)
    if terms.converter is not None:
        facts |= terms.converter.facts()
    # Newer options are recorded only if they are set, so that the imports of earlier releases resume.
    newer = ["group_column", "sequence_column", "id_prefix", "select", "drop", "rename", "ignore_extra"]
    newer += ["key", "on_removed"]
    facts |= orjson.loads(orjson.dumps({name: value for name in newer if (value := getattr(options, name))}))
    if metadata := options.owner.metadata:
        facts["metadata"] = metadata
    return facts


def builds_same_jobs(before: ImportState, parameters: Parameters, arguments: Iterable[str] | None) -> bool:
    """Whether the handler makes the same jobs of a file as when its import began, whatever its signature's text.

    `arguments` are the keywords of a table's rows. They are None for JSON, in which each row can have others.
    """
    if before.parameters == parameters.shape:
        return True
    if arguments is None or before.options.get("ignore_extra"):
        return False
    # Earlier releases recorded only the text.
    known = before.parameters or re.findall(r"\w+", str(before.options.get("handler")))
    return all(name in known for name in arguments if name in parameters.names)


def source_name(options: Options, source: InputSource, section: str) -> str:
    name = utf8(os.path.realpath(source.path) if options.name is None else f"name:{options.name}")
    # A feed stays the same if its sheet or array changes.
    return f"{name} [{utf8(section)}]" if section and not options.key else name


def state_file(
    settings: Settings, options: Options, source: str, directory: Directory | None, written_ms: int
) -> StateFile:
    url = settings.store_url
    # The password is left out, because it may change.
    store = os.path.realpath(settings.own_spool) if url.startswith("spool:") else f"{masked(url)} {settings.prefix}"
    folder = options.state_dir or default_folder(settings)
    if options.key and options.owner.group:
        # Each group has its own feed, with its own lock and keys.
        store += f" {options.owner.group}"
    return StateFile(folder, source, options.job or "", utf8(store), options.owner, directory, written_ms)
