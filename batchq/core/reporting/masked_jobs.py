"""Finds the `Secrets` of a job, which are what `mask` hides in its arguments, and shows a job without them."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from itertools import zip_longest
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from batchq.core.formats.packs import PackContent, arguments_of
from batchq.core.formats.record import HEAD_BYTES, PACK_SUFFIX, has_tags, summarize
from batchq.core.formats.tagged import with_summaries
from batchq.core.reporting.masking import (
    AFTER_SCHEME,
    MASK,
    QUERY,
    REQUEST_KEYS,
    hide_arguments,
    is_secret_header,
    is_secret_name,
    mask,
    mask_passwords,
    mask_positional,
    mask_query,
    mask_text,
    may_be_secret,
    may_have_secrets,
    secret_positions,
)
from batchq.core.reporting.secrets import MIN_SECRET, NO_SECRETS, Secrets, spellings
from batchq.core.util.json import orjson
from batchq.core.values.arguments import ArgumentTypes, summarize_arguments
from batchq.job import Job

if TYPE_CHECKING:
    from batchq.core.handlers.registry import Registry


#: The parts of a masked value that are credentials by themselves.
_CREDENTIAL = re.compile(
    r"""
    ^\w+\ +(\S+)$                            # What follows "Bearer".
    | =(?![a-z]{1,12}(?:;|$))"?([^\s;,&"]+)  # A cookie, unless it is a word, as in theme=default.
    | ^(\S{20,})\r?$                         # A line of a key.
    """,
    re.MULTILINE | re.VERBOSE,
)
_URL_PART = re.compile(r"""[^\s;,="'<>/?&#:@]+""")
#: Each level searches a part again, and a small part is masked as fast as it is searched.
_PRUNED_DEPTH, _MIN_PRUNED_BYTES = 2, 300
_PACK = f'{PACK_SUFFIX}"'.encode()


def secrets_of(args: Sequence[Any], kwargs: Mapping[str, Any], names: str = "") -> Secrets:
    """Return what `mask` hides in a call."""
    return Secrets(partial(_hidden_in_call, args, kwargs, names))


def secrets_of_row(row: bytes, names: str) -> Secrets:
    """Return the secrets of a stored job, or of a pack's rows. `names` are the handler's, for a job that has none."""
    return Secrets(partial(_hidden_in_row, row, names))


@lru_cache(maxsize=1024)
def names_for_masking(function: Callable[..., Any], skipped: int = 0) -> str:
    """Return the `names` for the rows of another library's task. They need them only if a parameter is secret."""
    with suppress(TypeError, ValueError):
        # The task's handler takes *args and **kwargs, and a worker would conclude that these have moved.
        names = " ".join(ArgumentTypes(function).positional.split()[skipped:]).replace("args", "_")
        return names if secret_positions(names) else ""
    return ""


def _hidden_in_row(row: bytes, names: str) -> dict[str, str]:
    if row.find(_PACK, 0, HEAD_BYTES) >= 0:
        with suppress(ValueError):
            values = PackContent.parse(orjson.loads(row)).values
            calls = map(arguments_of, values if may_have_secrets(orjson.dumps(values), names) else ())
            return {text: shown for call in calls for text, shown in _hidden_in_call(*call, names).items()}
    if not may_have_secrets(row, names):
        return {}
    job = summarize(row).fields
    return _hidden_in_call(job["args"], job["kwargs"], job["_names"] or names)


def _hidden_in_call(args: Sequence[Any], kwargs: Mapping[str, Any], names: str) -> dict[str, str]:
    """Return each spelling of each secret, with the text to show in its place."""
    try:
        harmless: list[bytes] = []
        args, kwargs = _pruned(list(args), harmless), _pruned(kwargs, harmless)
        shown = mask([mask_positional(args, names), kwargs])
        differences = dict(_differences([args, kwargs], shown))
        has_masked_url = not set(differences.values()) <= {MASK}
        visible = repr(shown) + b"".join(harmless).decode() if has_masked_url else ""
    except RecursionError:
        return {}
    hidden: dict[str, str] = {}
    for text, masked in differences.items():
        if masked == MASK:
            parts = {text, text.strip(), *map("".join, _CREDENTIAL.findall(text))}
        else:
            parts = _hidden_in_urls(text, masked, visible)
            # A whole query is recognized even if its secret is short.
            queries = QUERY.findall(" ".join(AFTER_SCHEME.findall(text)[:1]))
            hidden |= {query: mask_query(query) for query in queries if mask_query(query) != query}
        for part in parts:
            if len(part) >= MIN_SECRET:
                hidden |= dict.fromkeys(spellings(part), MASK)
    return hidden


def _pruned(values: Any, harmless: list[bytes], depth: int = _PRUNED_DEPTH) -> Any:
    """Copy a list or a dict, but empty its large parts that have no secret, and add their JSON to `harmless`.

    Searching such a part takes a fifth of the time of masking it.
    """
    is_list = isinstance(values, list)
    copy = list(values) if is_list else dict(values)
    for key, item in enumerate(values) if is_list else values.items():
        if type(item) in (dict, list):
            copy[key] = _pruned_part(key, item, harmless, depth)
    return copy


def _pruned_part(key: object, part: Any, harmless: list[bytes], depth: int) -> Any:
    try:
        data = orjson.dumps(part)
    except TypeError:
        return part
    if len(data) < _MIN_PRUNED_BYTES or key in REQUEST_KEYS:
        return part
    if may_have_secrets(data, ""):
        return _pruned(part, harmless, depth - 1) if depth else part
    harmless.append(data)
    return type(part)()


def _hidden_in_urls(text: str, masked: str, visible: str) -> set[str]:
    """Except for a password, a part that the call shows elsewhere is not secret, such as an id in a URL's path."""
    parts = set(_URL_PART.findall(text)).difference(_URL_PART.findall(masked))
    if shown := {part for part in parts if part in visible}:
        parts -= shown.intersection(_URL_PART.findall(mask_passwords(text)))
    return {unquote(part).rstrip(".)") for part in parts} | parts


def _differences(value: Any, shown: Any) -> Iterator[tuple[str, str]]:
    """Yield each string that `mask` has changed, with its masked form."""
    if value == shown:
        return
    if isinstance(value, str):
        yield value, shown
    elif isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _differences(item, MASK if shown == MASK else shown[key])


def mask_response(text: str, url: str, headers: Mapping[str, object]) -> str:
    """Mask the credentials of a request in the start of its response. Error pages often repeat the path."""
    if not text:
        return text
    if may_be_secret(url) or any(is_secret_header(str(name)) for name in headers):
        # The text may have been cut in the middle of a credential.
        text = secrets_of([url], {"headers": dict(headers)}).remove(f"{text}…").removesuffix("…")
    return mask_text(text)


def with_names(job: Job, registry: Registry | None) -> Job:
    """Give the names of its handler's parameters to a job whose producer lacked the code, if one of them is secret."""
    if job._names or registry is None or job.job not in registry:
        return job
    names = registry.types_of(job.job).positional
    return replace(job, _names=names) if secret_positions(names) else job


def names_after_edit(job: Job, count: int, registry: Registry) -> str:
    """Return the parameters that new positional values are meant for. A worker with another order parks the job."""
    types = registry.types_of(job.job)
    names = types.positional.split()
    try:
        types.check_names(job._names, count)
    except TypeError:
        return types.positional
    # A renamed parameter keeps its stored name, if that is what masks its value.
    pairs = zip_longest(job._names.split(), names, fillvalue="")
    return " ".join(old if not new or is_secret_name(old) else new for old, new in pairs)


def masked_call(job: Job) -> tuple[list[Any], dict[str, Any], Secrets]:
    """Return the arguments and the keywords to show, and what they hide."""
    call = [mask(mask_positional(job.args, job._names)), mask(job.kwargs)]
    is_unchanged = call == [list(job.args), job.kwargs]
    secrets = NO_SECRETS if is_unchanged else secrets_of(job.args, job.kwargs, job._names)
    args, kwargs = call if is_unchanged else secrets.remove_from(call)
    return args, kwargs, secrets


def mask_job(job: Job) -> Job:
    """Return the job to show."""
    stored, job = job, hide_arguments(job)
    is_hidden = job is not stored
    if has_tags(job.typed):
        args, kwargs = summarize_arguments(job.args, job.kwargs, job.typed)
        job = replace(job, args=args, kwargs=kwargs, typed=())
    if job.tagged_result:
        job = replace(job, result=with_summaries(job.result), tagged_result=False)
    args, kwargs, secrets = masked_call(job)
    others = [job.metadata, job.cursor, job.result, job.errors]
    if is_hidden:
        others = secrets_of(stored.args, stored.kwargs, stored._names).remove_from(others)
    elif secrets is not NO_SECRETS:
        others = secrets.remove_from(others)
    metadata, cursor, result, errors = mask(others)
    # A Celery message repeats the arguments as text, also those that are too short to be removed.
    if isinstance(metadata, dict) and "celery" in metadata and secrets is not NO_SECRETS:
        metadata["celery"] = MASK
    return replace(job, args=args, kwargs=kwargs, metadata=metadata, cursor=cursor, result=result, errors=tuple(errors))
