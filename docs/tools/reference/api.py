"""The API page. Griffe reads the source without importing it, so optional dependencies need not be installed."""

import re
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import griffe

import batchq
from docs.tools.reference.api_outline import INTRODUCTION, SECTIONS, Entry
from docs.tools.reference.markdown import escape

WIDTH = 80
#: The assigned value or the whole docstring of an async form that needs no entry of its own.
_ASYNC_FORM = re.compile(r"async_(?:form|iterator)\((\w+)\)|The async (?:form|version) of `(\w+)`\.")


def api_page() -> str:
    package = griffe.load("batchq", search_paths=[Path(__file__).parents[3]], allow_inspection=False)
    sections = SECTIONS | {"Errors": [*SECTIONS["Errors"], *_unlisted_errors()]}
    contents = "\n".join(f"- [{heading}](#{heading.lower().replace(' ', '-')})" for heading in sections)
    parts = [INTRODUCTION, contents]
    for heading, entries in sections.items():
        parts.append(f"## {heading}")
        for entry in entries:
            parts += [entry] if isinstance(entry, str) else _describe(_target(package[entry.path]), entry)
    return "\n\n".join(filter(None, parts)) + "\n"


def _unlisted_errors() -> list[Entry]:
    listed = {entry.path for entries in SECTIONS.values() for entry in entries if isinstance(entry, Entry)}
    exported = {name: getattr(batchq, name) for name in batchq.__all__ if name not in listed}
    return [Entry(name) for name, value in exported.items() if isinstance(value, type) and issubclass(value, Exception)]


def _target(found: griffe.Object | griffe.Alias) -> griffe.Object:
    return found.final_target if isinstance(found, griffe.Alias) else found


def _describe(found: griffe.Object, entry: Entry) -> Iterator[str]:
    """Yield the paragraphs of one entry."""
    yield f"### {found.name}"
    if isinstance(found, griffe.Class):
        yield from _describe_class(found, entry)
    elif isinstance(found, griffe.Function):
        yield from _describe_function(found)
    elif isinstance(found, griffe.Attribute | griffe.TypeAlias):
        yield _code(f"{found.name} = {found.value}")
        yield _description(found)


def _describe_function(function: griffe.Function) -> Iterator[str]:
    start = f"{'async ' if 'async' in function.labels else ''}def {function.name}"
    yield _code(_signature(start, function.parameters, f" -> {function.returns}" if function.returns else ""))
    yield _description(function)


def _describe_class(cls: griffe.Class, entry: Entry) -> Iterator[str]:
    if entry.constructed:
        yield _code(_signature(cls.name, cls.parameters))
    yield _description(cls)
    if base := next((base.name for base in cls.mro() if base.name in batchq.__all__), None):
        yield f"A subclass of [`{base}`](#{base.lower()})."

    members = _members(cls, entry)
    async_forms: dict[str, str] = {}
    for member in list(members):
        text = str(member.value) if isinstance(member, griffe.Attribute) else _description(member)
        if match := _ASYNC_FORM.fullmatch(text):
            async_forms[match[1] or match[2]] = member.name
            members.remove(member)

    yield "\n".join(_attribute(member) for member in members if isinstance(member, griffe.Attribute))
    for member in members:
        if isinstance(member, griffe.Function):
            yield f"#### {cls.name}.{member.name}"
            yield from _describe_function(member)
            if member.name in async_forms:
                yield f"The async form is `{async_forms[member.name]}`."


def _members(cls: griffe.Class, entry: Entry) -> list[griffe.Object]:
    """Return the public members in source order, followed by the inherited ones."""
    if unknown := {*entry.hide, *(entry.only or ())} - set(cls.all_members):
        raise ValueError(f"{cls.name} has no member {min(unknown)}. Remove it from api_outline.py.")
    names = dict.fromkeys(name for owner in (cls, *cls.mro()) for name in owner.members if not name.startswith("_"))
    shown = [name for name in names if name not in entry.hide] if entry.only is None else entry.only
    return [_target(cls.all_members[name]) for name in shown]


def _attribute(attribute: griffe.Attribute) -> str:
    item = f"- `{attribute.name}`" + (f" (`{attribute.annotation}`)" if attribute.annotation else "")
    description = _description(attribute).replace("\n\n", "\n").replace("\n", "\n  ")
    return f"{item}: {description}" if description else item


def _description(found: griffe.Object) -> str:
    """Return the docstring, or else the `#:` comment above the definition."""
    if found.docstring:
        return escape(found.docstring.value)
    above = (line.strip() for line in reversed(found.module.lines[: (found.lineno or 1) - 1]))
    comment = [line.removeprefix("#: ") for line in takewhile(lambda line: line.startswith("#: "), above)]
    return escape("\n".join(reversed(comment)))


def _signature(start: str, parameters: griffe.Parameters, end: str = "") -> str:
    """Format a signature on one line if it fits, and otherwise with a line for each parameter."""
    shown = [parameter for parameter in parameters if parameter.name != "self"]
    kinds = [parameter.kind for parameter in shown]
    parts = [_parameter(parameter) for parameter in shown]
    if griffe.ParameterKind.keyword_only in kinds and griffe.ParameterKind.var_positional not in kinds:
        parts.insert(kinds.index(griffe.ParameterKind.keyword_only), "*")
    if positional_only := kinds.count(griffe.ParameterKind.positional_only):
        parts.insert(positional_only, "/")
    line = f"{start}({', '.join(parts)}){end}"
    return line if len(line) <= WIDTH else "\n".join([f"{start}(", *(f"    {part}," for part in parts), f"){end}"])


def _parameter(parameter: griffe.Parameter) -> str:
    stars = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}.get(parameter.kind, "")
    annotation = f": {parameter.annotation}" if parameter.annotation else ""
    default = f" = {parameter.default}" if parameter.default is not None and not stars else ""
    return f"{stars}{parameter.name}{annotation}{default}"


def _code(text: str) -> str:
    # tests/docs runs the blocks that are marked `python`.
    return f"```py\n{text}\n```"
