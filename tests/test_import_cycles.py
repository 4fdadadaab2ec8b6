"""Import cycles inside a layer, including type-only imports, which import-linter does not check."""

from graphlib import TopologicalSorter

import pytest


def test_modules_have_no_import_cycles():
    grimp = pytest.importorskip("grimp", reason="install the dev extra")
    graph = grimp.build_graph("batchq", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    order = list(TopologicalSorter(imports).static_order())
    assert order.index("batchq.spool.engine.store") < order.index("batchq.app")
