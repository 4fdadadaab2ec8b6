"""Rules for the layout of the source and the tests that import-linter does not check."""

import ast
from graphlib import TopologicalSorter

import pytest

import batchq
from tests.support import ROOT


def imported_names(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@pytest.mark.gate
def test_modules_have_no_import_cycles():
    """This includes cycles inside a layer, and imports that are only for types."""
    grimp = pytest.importorskip("grimp", reason="install the dev extra")
    graph = grimp.build_graph("batchq", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    order = list(TopologicalSorter(imports).static_order())
    assert order.index("batchq.spool.engine.store") < order.index("batchq.app")


def test_type_checkers_see_the_same_public_names_as_the_interpreter():
    for_types = {name for name in imported_names(ROOT / "batchq/__init__.py") if name.startswith("batchq.")}
    at_run_time = {f"{module}.{name}" for name, module in batchq._HOME.items()}
    assert {name for name in for_types if not name.startswith("batchq._")} == at_run_time


@pytest.mark.gate
def test_no_test_module_or_conftest_is_imported():
    imports = [(path.name, name) for path in (ROOT / "tests").rglob("*.py") for name in imported_names(path)]
    parts = [(file, part) for file, name in imports if name.startswith("tests.") for part in name.split(".")]
    assert len(parts) > 100
    assert [(file, part) for file, part in parts if part.startswith("test_") or part == "conftest"] == []


def used_names(path):
    yield from imported_names(path)
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute):
            yield ast.unparse(node)


@pytest.mark.gate
def test_signatures_and_annotations_are_read_in_few_places():
    """These raise NameError for a type that is imported only for type checkers."""
    readers = {
        "inspect.signature": {"core/values/arity.py"},
        "inspect.Signature.from_callable": set(),
        "inspect.getfullargspec": set(),
        "inspect.get_annotations": set(),
        "annotationlib.get_annotations": set(),
        # These report that error, or `names_mentioning` catches it. Others use `ArgumentTypes.annotation`.
        "typing.get_type_hints": {
            "core/values/annotations.py",
            "core/values/arguments.py",
            "features/imports/convert/annotations.py",
        },
    }
    found = {name: set() for name in readers}
    for path in (ROOT / "batchq").rglob("*.py"):
        if any(name.rpartition(".")[2] in path.read_text() for name in readers):
            for name in readers.keys() & used_names(path):
                found[name].add(path.relative_to(ROOT / "batchq").as_posix())
    assert "core/values/arity.py" in found["inspect.signature"]
    assert {(name, module) for name in readers for module in found[name] - readers[name]} == set()
