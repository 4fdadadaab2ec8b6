"""The API pages. Griffe reads the source without importing it, so optional dependencies need not be installed."""

import posixpath
import re
from collections.abc import Iterator
from functools import cache
from itertools import takewhile
from pathlib import Path

import griffe

import batchq
from docs.tools.reference.api_outline import CONVENTIONS, INTRODUCTION, SUBJECTS, Entry, Subject
from docs.tools.reference.markdown import escape, table

WIDTH = 80
#: The assigned value or the whole docstring of an async form that needs no entry of its own.
_ASYNC_FORM = re.compile(r"async_(?:form|iterator)\((\w+)\)|The async (?:form|version) of `(\w+)`\.")
_LISTED = {entry.path for subject in SUBJECTS.values() for entry in subject.entries if isinstance(entry, Entry)}


def api_pages() -> dict[str, str]:
    """Return the text of the index and of each subject's page, by their paths in docs/reference."""
    package = griffe.load("batchq", search_paths=[Path(__file__).parents[3]], allow_inspection=False)
    errors = SUBJECTS["errors.md"]
    subjects = SUBJECTS | {"errors.md": errors._replace(entries=[*errors.entries, *_unlisted_errors()])}
    pages = {f"api/{name}": _subject_page(package, subject) for name, subject in subjects.items()}
    pages["api.md"] = _index_page(pages)
    return {path: _resolve_links(path, pages) for path in pages}


def _subject_page(package: griffe.Object | griffe.Alias, subject: Subject) -> str:
    parts = [f"# {subject.title}"]
    if subject.guide:
        parts.append(f"This page is part of the [Python API](../api.md). For examples, see the guide {subject.guide}.")
    for entry in subject.entries:
        parts += [entry] if isinstance(entry, str) else _describe(package, entry)
    return "\n\n".join(filter(None, parts)) + "\n"


def _index_page(pages: dict[str, str]) -> str:
    rows = []
    for name, subject in SUBJECTS.items():
        path = f"api/{name}"
        names = re.findall(r"^## (.+)$", pages[path], re.M)
        rows.append((f"[{subject.title}]({path})", ", ".join(f"[`{one}`]({path}#{_anchor(one)})" for one in names)))
    return "\n\n".join([INTRODUCTION, "## Subjects", table(("Subject", "Names"), rows), CONVENTIONS]) + "\n"


def _anchor(name: str) -> str:
    return name.lower().replace(".", "")


def _resolve_links(path: str, pages: dict[str, str]) -> str:
    """Return a page's text, with each link to an anchor leading to the page that has that heading."""
    homes = {_anchor(name): home for home, text in pages.items() for name in re.findall(r"^##+ (.+)$", text, re.M)}

    def resolve(link: re.Match[str]) -> str:
        home = homes[link[1]]
        if home == path:
            return link[0]
        return f"]({posixpath.relpath(home, posixpath.dirname(path) or '.')}#{link[1]})"

    return re.sub(r"\]\(#(\w+)\)", resolve, pages[path])


def _unlisted_errors() -> list[Entry]:
    exported = {name: getattr(batchq, name) for name in batchq.__all__ if name not in _LISTED}
    return [Entry(name) for name, value in exported.items() if isinstance(value, type) and issubclass(value, Exception)]


def _target(found: griffe.Object | griffe.Alias) -> griffe.Object:
    return found.final_target if isinstance(found, griffe.Alias) else found


def _describe(package: griffe.Object | griffe.Alias, entry: Entry) -> Iterator[str]:
    """Yield the paragraphs of one entry."""
    found = _target(package[entry.path])
    if isinstance(found, griffe.Function) and isinstance(found.parent, griffe.Class):
        yield f"## {entry.path}"
        yield from _describe_method(found, _target(package[entry.path.rpartition(".")[0]]))
        return
    yield f"## {found.name}"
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
    yield "\n".join(_attribute(member) for member in members if isinstance(member, griffe.Attribute))
    for member in members:
        if isinstance(member, griffe.Function):
            yield f"### {cls.name}.{member.name}"
            yield from _describe_method(member, cls)


def _describe_method(method: griffe.Function, cls: griffe.Object) -> Iterator[str]:
    yield from _describe_function(method)
    if async_form := _async_forms(cls).get(method.name):
        yield f"The async form is `{async_form}`."


@cache
def _async_forms(cls: griffe.Object) -> dict[str, str]:
    """Map a class's methods to the names of their async forms, if those need no description of their own."""
    forms = {}
    for name, member in cls.all_members.items():
        found = _target(member)
        text = str(found.value) if isinstance(found, griffe.Attribute) else _description(found)
        if match := _ASYNC_FORM.fullmatch(text):
            forms[match[1] or match[2]] = name
    return forms


def _members(cls: griffe.Class, entry: Entry) -> list[griffe.Object]:
    """Return the members to show under a class: the most used, the others in source order, and the inherited ones."""
    if unknown := {*entry.hide, *entry.first, *(entry.only or ())} - set(cls.all_members):
        raise ValueError(f"{cls.name} has no member {min(unknown)}. Remove it from api_outline.py.")
    public = [name for owner in (cls, *cls.mro()) for name in owner.members if not name.startswith("_")]
    names = dict.fromkeys([*entry.first, *public]) if entry.only is None else entry.only
    left_out = {*entry.hide, *_async_forms(cls).values()}
    shown = [name for name in names if name not in left_out and f"{entry.path}.{name}" not in _LISTED]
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
